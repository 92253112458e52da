"""States of a frozen tree's sockets that CRIU would refuse or lose data in.  They usually pass, so the freeze is retried."""

from __future__ import annotations

import contextlib
import fcntl
import select
import socket
import termios
from collections.abc import Collection

from mig.kernel import netlink
from mig.network import internal, pending_errors, resets, sockets
from mig.network.rules import Connection
from mig.network.sockets import CLOSING, ESTABLISHED, FIN_WAIT1, FIN_WAIT2, LAST_ACK, LISTEN, Inet, Memory

_RCVBUFFORCE = 33
_SLACK = 1 << 17


def not_now(its: Collection[Inet]) -> str:
    """Return what prevents a dump of a frozen tree's sockets right now, worded to follow "it has had "; "" if nothing does."""
    for s in its:
        if s.state == LISTEN and sockets.unaccepted(s.sock):
            return f"a connection to port {s.local[1]} that it has not accepted yet"
        if s.protocol == "udp" and _is_corked(s.sock):
            return f"an incomplete datagram (MSG_MORE) at UDP port {s.local[1]}"
    if what := received(its):
        return what
    return f"data on its way from {behind[0].peer}, which has closed the connection" if (behind := pull(its)) else ""


def received(its: Collection[Inet]) -> str:
    """Return the part of :func:`not_now` that one packet can bring about, and set :attr:`Inet.was_reset`.

    A frozen process still receives packets, so the last call has to come when they are held back.
    """
    for s, events in _ready(its):
        if s.protocol == "udp":
            if events & select.POLLERR and pending_errors.is_stuck(s):
                return f"an error at UDP port {s.local[1]} that it has not read yet"
        elif s.remote[1] and (events & select.POLLPRI or _is_before_mark(s.sock)):
            return f"urgent data (MSG_OOB) from {s.peer} that it has not read yet"
        else:
            s.was_reset = bool(events & select.POLLERR) and resets.is_unseen(s.sock)
    return ""


def pull(its: Collection[Inet]) -> list[Inet]:
    """Enlarge receive buffers for the data that closed local peers still hold; return the sockets that have yet to receive it.

    Such a peer belongs to no process, so no dump includes it. The larger buffer is harmless, because nothing follows the FIN.
    """
    pairs = internal.paired(s.connection for s in its if s.connection is not None)
    receiving = [s for s in its if s.state in (ESTABLISHED, FIN_WAIT1, FIN_WAIT2) and s.has_local_peer and s.connection not in pairs]
    if not (candidates := [s for s, _ in _ready(receiving)]):
        return []
    behind = []
    with netlink.connection(netlink.SOCK_DIAG, candidates[0].pid) as link:
        for s in candidates:
            peer = sockets.look_up(link, Connection("tcp", s.remote, s.local))
            if peer is not None and not peer.inode and peer.state in (FIN_WAIT1, LAST_ACK, CLOSING):
                s.sock.setsockopt(socket.SOL_SOCKET, _RCVBUFFORCE, Memory.of(s.sock).unread + peer.unsent + _SLACK)
                with contextlib.suppress(BlockingIOError):
                    s.sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)  # sends the window update
                behind.append(s)
    return behind


def _is_corked(s: socket.socket) -> bool:
    """Return whether a UDP socket holds the start of a datagram. Only then does the kernel ignore the invalid port of an empty send."""
    if not any(fcntl.ioctl(s, termios.TIOCOUTQ, bytes(4))):
        return False
    try:
        s.sendto(b"", socket.MSG_MORE | socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL, ("", 0))
    except OSError:
        return False
    return True


def _ready(its: Collection[Inet]) -> list[tuple[Inet, int]]:
    """Return the sockets with something to read or an error, and their poll events."""
    by_fd, poll = {s.sock.fileno(): s for s in its if s.state != LISTEN}, select.poll()
    for fd in by_fd:
        poll.register(fd, select.POLLIN | select.POLLPRI)
    return [(by_fd[fd], events) for fd, events in poll.poll(0) if events & (select.POLLIN | select.POLLPRI | select.POLLERR)]


def _is_before_mark(s: socket.socket) -> bool:
    """Whether an urgent mark lies in the receive queue.  FIONREAD stops there, and CRIU would save no more than that."""
    if s.getsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE):
        return False
    s.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)
    try:
        whole = sockets.unread(s)
    finally:
        s.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 0)
    return sockets.unread(s) < whole
