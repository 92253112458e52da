"""The file server's half of the input barrier: a guest gets no input before its host has invalidated what home changed earlier.

A program at home does not wait for hosts when it creates, removes or renames a file.  If it then tells the guest through a pipe, a signal
or a socket, that input could overtake the invalidation.  The agent's relay (``mig/relay/barrier.c``) therefore holds input back while a
change may be pending, and sends a ticket that :func:`serve` echoes once the hosts have caught up.
"""

from __future__ import annotations

import contextlib
import select
import socket
from collections.abc import Callable

from mig.homefs import protocol as p
from mig.homefs.coherence.dir_watch import MOUNT_TABLE, DirectoryWatcher


def serve(relay: socket.socket, changes: DirectoryWatcher, wait_for_hosts: Callable[[], None]) -> None:
    """Answer the tickets on the seqpacket socket ``relay`` until it is closed.

    ``wait_for_hosts`` blocks until the invalidations sent so far have taken effect.
    """
    with relay, contextlib.suppress(ConnectionError):  # the agent has exited
        while ticket := relay.recv(p.U64.size):
            if not any(ticket):
                _send_indicators(relay, changes)
                continue
            changes.catch_up()
            batches = changes.batches
            wait_for_hosts()
            changes.mark_clean(batches)
            relay.send(ticket)  # atomic: a packet


def _send_indicators(relay: socket.socket, changes: DirectoryWatcher) -> None:
    """Send the descriptors that the relay polls.  inotify is wrapped in epoll, so that the relay cannot read the names in its events."""
    with select.epoll() as events, open(MOUNT_TABLE, "rb") as mounts:
        if changes.fd >= 0:
            events.register(changes.fd, select.EPOLLIN)
        socket.send_fds(relay, [p.U64.pack(0)], [events.fileno(), changes.dirty, mounts.fileno()])  # atomic: a packet
