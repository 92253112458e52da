"""The file server's half of the input barrier: a guest gets no input before its host has invalidated what home changed earlier.

A program at home does not wait for hosts when it creates, removes or renames a file.  If it then tells the guest through a pipe, a signal
or a socket, that input could overtake the invalidation.  The agent's relay (``mig/relay/barrier.c``) therefore holds input back while a
change may be pending, and sends a ticket that :func:`serve` echoes once the hosts have caught up.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
from collections.abc import Callable, Iterable

from mig.homefs import protocol as p
from mig.homefs.coherence.dir_watch import MOUNT_TABLE, DirectoryWatcher
from mig.homefs.coherence.renames import RenamedDirectories
from mig.kernel.ready import readable

_HURRY = b"\xff" * p.U64.size
"""The relay's notice that it holds back the messages to the keeper too, because a signal or a datagram is among them."""
_POLL_S = 0.002
_Renames = Callable[[], Iterable[RenamedDirectories]]


def serve(relay: socket.socket, changes: DirectoryWatcher, wait_for_hosts: Callable[[], None], renames: _Renames) -> None:
    """Answer the tickets on the seqpacket socket ``relay`` until it is closed.

    ``wait_for_hosts`` blocks until the invalidations sent so far have taken effect. ``renames`` returns those of each mount.
    """
    with relay, contextlib.suppress(ConnectionError):  # the agent has exited
        while ticket := relay.recv(p.U64.size):
            if ticket == _HURRY:
                continue
            if not any(ticket):
                _send_indicators(relay, changes)
                continue
            changes.catch_up()
            batches = changes.batches
            wait_for_hosts()
            if all(_await_keeper(r, relay) for r in renames() if r.are_pending):
                changes.mark_clean(batches)
            else:
                relay.send(_HURRY)  # atomic: a packet
                for r in renames():
                    r.send_ahead()
                wait_for_hosts()
            relay.send(ticket)  # atomic: a packet


def _await_keeper(renames: RenamedDirectories, relay: socket.socket) -> bool:
    """Wait until the keeper has followed the renames so far. Returns False if the relay has sent :data:`_HURRY` before that."""
    renames.after((done := threading.Event()).set)
    while not done.wait(_POLL_S):
        if readable(relay.fileno(), seconds=0):
            return False
    return True


def _send_indicators(relay: socket.socket, changes: DirectoryWatcher) -> None:
    """Send the descriptors that the relay polls.  inotify is wrapped in epoll, so that the relay cannot read the names in its events."""
    with select.epoll() as events, open(MOUNT_TABLE, "rb") as mounts:
        if changes.fd >= 0:
            events.register(changes.fd, select.EPOLLIN)
        socket.send_fds(relay, [p.U64.pack(0)], [events.fileno(), changes.dirty, mounts.fileno()])  # atomic: a packet
