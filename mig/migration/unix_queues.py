"""Find the messages in the queue of a frozen tree's unix socket that CRIU would not save as they are.

CRIU takes an empty datagram for the end of the queue, and out-of-band data for ordinary data. It resends all datagrams through one socket,
so a reply could go to another sender.
"""

from __future__ import annotations

import contextlib
import select
import socket

from mig.inspect.sockets import SO_PEEK_OFF
from mig.network.sockets import unread

_HAD_EMPTY = 0x6D696700
"""The SO_MARK of a socket whose queue has had an empty datagram. A unix socket makes no other use of its mark."""
_SO_PASSPIDFD, _TIMESTAMPS = 76, (29, 35, 63, 64)
_PEEK = socket.MSG_PEEK | socket.MSG_TRUNC | socket.MSG_DONTWAIT


def unsaved(s: socket.socket) -> str:
    """Return the kind of such a message in the queue of ``s``, or "". The socket must have no peek offset or pending error.

    After this call a dump skips the empty datagrams, and saves those behind them. Raises ``OSError``.
    """
    if s.type == socket.SOCK_STREAM:
        return "out-of-band data" if _has(s, select.POLLPRI) and not s.getsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE) else ""
    # A peek with an offset passes over an empty datagram that has been peeked at, so a finding is kept until the queue is empty.
    was_marked = s.getsockopt(socket.SOL_SOCKET, socket.SO_MARK) == _HAD_EMPTY
    queue = _queue(s) if _has(s, select.POLLIN) and not s.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) else []
    has_empty = bool(queue) and (was_marked or any(size == 0 for size, _ in queue))
    if has_empty != was_marked:
        with contextlib.suppress(PermissionError):  # without CAP_NET_ADMIN
            s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, _HAD_EMPTY if has_empty else 0)
    has_sender = s.type == socket.SOCK_DGRAM and any(is_named for _, is_named in queue)
    return "an empty datagram" if has_empty else "a datagram from a named socket" if has_sender else ""


def has_ancillary_data(s: socket.socket) -> bool:
    """Return whether ``s`` has unread data that comes with credentials or a timestamp, on which a dump fails."""
    asked = (socket.SO_PASSCRED, _SO_PASSPIDFD, *(_TIMESTAMPS if s.type != socket.SOCK_STREAM else ()))
    return not s.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and unread(s) > 0 and any(_is_set(s, option) for option in asked)


def _is_set(s: socket.socket, option: int) -> bool:
    with contextlib.suppress(OSError):  # an older kernel
        return bool(s.getsockopt(socket.SOL_SOCKET, option))
    return False


def _has(s: socket.socket, event: int) -> bool:
    poll = select.poll()
    poll.register(s, event)
    return any(events & event for _, events in poll.poll(0))


def _queue(s: socket.socket) -> list[tuple[int, bool]]:
    """Return the size of each queued datagram, and whether its sender has a name. The first may be listed twice."""
    queue: list[tuple[int, bool]] = []
    offset, scratch = 0, bytearray(1)
    try:
        while True:
            if queue:  # the first peek has no offset, so that it also finds an empty datagram that the program has peeked at
                s.setsockopt(socket.SOL_SOCKET, SO_PEEK_OFF, offset)
            size, sender = s.recvfrom_into(scratch, 1, _PEEK)
            if not size and s.type == socket.SOCK_SEQPACKET and _has(s, select.POLLRDHUP) and offset >= unread(s):
                return queue  # the end of file
            offset += size if queue else 0
            queue.append((size, bool(sender)))
    except BlockingIOError:
        return queue
    finally:
        s.setsockopt(socket.SOL_SOCKET, SO_PEEK_OFF, -1)
