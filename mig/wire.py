"""Messages between our processes: msgpack maps in length-prefixed frames, over TCP or unix sockets, with limits on all that is read.

A frame is ``u32 length`` (little endian) + msgpack, whose strings may be any bytes, as names are (:mod:`mig.escaping`).  Reads take exactly
one frame and nothing of what follows, so that a socket can be handed to another process, or turned into a raw stream, between two frames.

Connections between nodes are made and accepted by :mod:`mig.trust.links`.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from typing import TYPE_CHECKING, Any, Protocol, cast

import msgpack

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

VERSION = 1
"""The protocol version that we speak. Peers with a lower version are supported down to :data:`OLDEST`."""
OLDEST = 1
MAX_FRAME = 4 << 20
"""Maximum size of one message in bytes. Bulk data (images, pipe contents) follows a message as a raw stream."""
Map = dict[str, Any]


class Reads(Protocol):
    """A socket-like object from which messages can be received."""

    def recv_into(self, buffer: memoryview, /) -> int: ...


class Writes(Protocol):
    """A socket-like object to which messages can be sent."""

    def sendall(self, data: bytes | memoryview, /) -> None: ...


class WireError(ConnectionError):
    """The peer violated the protocol: a frame is too long or not a map, or the magic or key is wrong."""


def dumps(value: Any) -> bytes:
    """Encode plain data as msgpack."""
    return cast(bytes, msgpack.packb(value, use_bin_type=True, unicode_errors="surrogateescape"))


def loads(b: bytes | bytearray | memoryview) -> Any:
    """The inverse of :func:`dumps`; raises several exceptions that have no common base."""
    # strings and lists longer than the data are refused by msgpack itself
    return msgpack.unpackb(b, raw=False, strict_map_key=False, unicode_errors="surrogateescape")


def pack(m: Map) -> bytes:
    """Encode a message as one length-prefixed frame."""
    b = dumps(m)
    if len(b) > MAX_FRAME:
        raise WireError(f"message of {len(b)} bytes is over the limit of {MAX_FRAME}")
    return struct.pack("<I", len(b)) + b


def unpack(b: bytes | bytearray | memoryview) -> Map:
    """The map in one frame's payload; raises :class:`WireError` on anything else."""
    try:
        m = loads(b)
    except Exception as e:
        raise WireError(f"not msgpack: {e}") from e
    if not isinstance(m, dict):
        raise WireError("a message must be a map")
    return m


# -- blocking sockets -------------------------------------------------------------------------------------------------------------


def recv_exact(s: Reads, n: int) -> bytearray:
    """Receive exactly ``n`` bytes; raise ``EOFError`` if the peer closes first."""
    b = bytearray(n)
    mv = memoryview(b)
    while mv:
        k = s.recv_into(mv)
        if not k:
            raise EOFError("connection closed by the peer")
        mv = mv[k:]
    return b


def send(s: Writes, **m: Any) -> None:
    """Send one message, blocking."""
    s.sendall(pack(m))


def recv(s: Reads, most: int = MAX_FRAME) -> Map:
    """Receive one message of at most ``most`` bytes, blocking; raise ``EOFError`` at the end of the stream."""
    (n,) = struct.unpack("<I", recv_exact(s, 4))
    if n > most:
        raise WireError(f"frame of {n} bytes announced; the limit is {most}")
    return unpack(recv_exact(s, n))


# -- asyncio on raw non-blocking sockets ------------------------------------------------------------------------------------------


def _running_loop() -> AbstractEventLoop:
    import asyncio  # imported late: blocking helpers do not need it, and it is half of their import time

    return asyncio.get_running_loop()


async def arecv_exact(s: socket.socket, n: int) -> bytearray:
    """As :func:`recv_exact`, for a non-blocking socket in the running loop."""
    loop = _running_loop()
    b = bytearray(n)
    mv = memoryview(b)
    while mv:
        k = await loop.sock_recv_into(s, mv)
        if not k:
            raise EOFError("connection closed by the peer")
        mv = mv[k:]
    return b


async def asend(s: socket.socket, **m: Any) -> None:
    """Send one message; concurrent senders on one socket must hold a lock of their own."""
    await _running_loop().sock_sendall(s, pack(m))


async def arecv(s: socket.socket, most: int = MAX_FRAME) -> Map:
    """Receive one message of at most ``most`` bytes; raise ``EOFError`` at the end of the stream."""
    (n,) = struct.unpack("<I", await arecv_exact(s, 4))
    if n > most:
        raise WireError(f"frame of {n} bytes announced; the limit is {most}")
    return unpack(await arecv_exact(s, n))


_TCP_RTO_MAX_MS, _TCP_RTO_MIN_US, _TCP_DELACK_MAX_US = 44, 45, 46
RTO_MAX_MS = 2000
"""Upper bound of TCP's retransmission timeout, in milliseconds. The default backs off to two minutes, so after an outage of a minute a
guest's first request could be another minute late and time out.
"""
RTO_MIN_US, DELACK_MAX_US = 20_000, 10_000
"""Minimum retransmission timeout and maximum delayed ACK, in microseconds; TCP's default is 200 ms for both. A move is a few dozen short
request-reply pairs, and each lost packet would add 200 ms to the pause.
"""


def tune(s: socket.socket, dead_after: float = 300) -> None:
    """Disable Nagle's algorithm on a TCP socket, and make the connection fail after about ``dead_after`` seconds of silence.

    The default outlasts a cable that is unplugged and plugged in again. A move's control connection uses less, because a process is
    frozen meanwhile. Unix sockets are left alone: they are our end of a relay, whose TCP connection is tuned already.
    """
    if s.family == socket.AF_UNIX:
        return
    s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    s.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, max(1, int(dead_after / 4)))
    s.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, max(1, int(dead_after / 8)))
    s.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(dead_after * 1000))
    for option, value in ((_TCP_RTO_MAX_MS, RTO_MAX_MS), (_TCP_RTO_MIN_US, RTO_MIN_US), (_TCP_DELACK_MAX_US, DELACK_MAX_US)):
        with contextlib.suppress(OSError):  # since Linux 6.15
            s.setsockopt(socket.IPPROTO_TCP, option, value)
