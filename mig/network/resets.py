"""TCP connections that were reset, and whose program has not seen the error yet.

CRIU restores every finished connection as closed in order, so the program would read a clean end of file after part of a stream.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import socket
import struct
import time

from mig import timeouts
from mig.kernel import libc, netlink
from mig.network.datagrams import checksum, ip_header
from mig.network.rules import CRIU
from mig.network.sockets import CLOSE, REPAIR, REPAIR_OFF, has_error, last_peer, plain_address, unread

_TCP = socket.IPPROTO_TCP
_QUEUE, _SEQUENCE, _ZEROCOPY_RECEIVE, _INQ = 20, 21, 35, 36
_RECEIVED, _RST, _RCVBUFFORCE = 1, 4, 33
_CHUNK, _POLL_S = 1 << 15, 0.0005
_libc = ctypes.CDLL(None, use_errno=True)


def is_unseen(s: socket.socket) -> bool:
    """Return whether a TCP socket with an error has been reset.  Reading ``SO_ERROR`` would clear the error."""
    return s.getsockopt(_TCP, socket.TCP_INFO, 1)[0] == CLOSE and not _has_fin(s)


def _has_fin(s: socket.socket) -> bool:
    """Return whether the peer sent a FIN before the reset, in which case reads return EOF rather than the error."""
    if not (size := unread(s)):  # the one call that tells the end of file without taking the error
        request, length = ctypes.create_string_buffer(16), ctypes.c_uint(16)
        failed = _libc.getsockopt(s.fileno(), _TCP, _ZEROCOPY_RECEIVE, request, ctypes.byref(length))
        return bool(failed) and ctypes.get_errno() == errno.EIO
    before = s.getsockopt(_TCP, _INQ)
    s.setsockopt(_TCP, _INQ, 1)
    try:
        _, control, _, _ = s.recvmsg(1, 256, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    finally:
        s.setsockopt(_TCP, _INQ, before)
    return any((level, kind) == (_TCP, _INQ) and int.from_bytes(value, "little") > size for level, kind, value in control)  # a FIN counts


def repeat(s: socket.socket, pid: int) -> None:
    """Connect a restored socket of process ``pid`` once more in repair mode, with its unread data, and reset it.  Raises ``OSError``."""
    if (peer := last_peer(s)) is None:
        return  # it was never connected, and every call fails
    size, reuse = unread(s), s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)
    data = b""
    while len(data) < size:
        data += s.recv(size - len(data), socket.MSG_DONTWAIT)
    libc.disconnect(s.fileno())
    s.setsockopt(_TCP, REPAIR, 1)
    s.setsockopt(_TCP, _QUEUE, _RECEIVED)
    s.setsockopt(_TCP, _SEQUENCE, 0)
    s.setsockopt(socket.SOL_SOCKET, _RCVBUFFORCE, max(2 * size, s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2))
    s.connect(peer)  # sends nothing
    sent = 0
    while sent < size:
        sent += s.send(data[sent : sent + _CHUNK], socket.MSG_DONTWAIT)
    s.setsockopt(_TCP, REPAIR, REPAIR_OFF)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
    _send_reset(pid, plain_address(peer), plain_address(s.getsockname()), size)
    deadline = time.monotonic() + timeouts.BETWEEN()
    while not has_error(s):
        if time.monotonic() > deadline:
            raise OSError(errno.ETIMEDOUT, f"the reset of its connection to {peer[0]} did not reach it again")
        time.sleep(_POLL_S)


def _send_reset(pid: int, source: tuple[str, int], to: tuple[str, int], sequence: int) -> None:
    family = socket.AF_INET6 if ":" in to[0] else socket.AF_INET
    ends = socket.inet_pton(family, source[0]) + socket.inet_pton(family, to[0])
    head = struct.pack(">HHIIBBH", source[1], to[1], sequence, 0, 5 << 4, _RST, 0)
    segment = head + checksum(ends, _TCP, head + bytes(4)) + bytes(2)
    with netlink.within(pid), contextlib.closing(socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, CRIU)
        raw.sendto(ip_header(ends, _TCP, len(segment)) + segment, (to[0], 0))
