"""Unread UDP datagrams, which CRIU drops: read from the frozen socket, and queued again with their sender and boundaries."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import socket
import struct
import time
from collections.abc import Iterator, Sequence

from mig import timeouts
from mig.kernel import netlink
from mig.network.rules import CRIU
from mig.network.sockets import Memory, plain_address

Datagram = tuple[tuple[str, int], bytes]
"""A datagram's sender and payload."""

_MOST_DATA, _MOST_CONTROL = 1 << 16, 1024
_UDP_GRO = 104
RCVBUFFORCE, BUF_LOCK = 33, 72
_OVERHEAD = 2048
"""Upper bound of what the kernel charges for a datagram beyond twice its payload."""
_POLL_S = 0.0005


def take(s: socket.socket) -> list[Datagram]:
    """Remove and return all datagrams queued on a socket that no longer receives packets. Raises ``OSError``."""
    found: list[Datagram] = []
    if not Memory.of(s).unread:
        return found
    s.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # a pending ICMP error would be returned ahead of the data
    with contextlib.suppress(BlockingIOError):
        while True:
            data, control, _, sender = s.recvmsg(_MOST_DATA, _MOST_CONTROL, socket.MSG_DONTWAIT)
            sizes = [int.from_bytes(value, "little") for level, kind, value in control if (level, kind) == (socket.IPPROTO_UDP, _UDP_GRO)]
            parts = [data[at : at + sizes[0]] for at in range(0, len(data), sizes[0])] if sizes else [data]
            found += [(sender[:2], part) for part in parts]
    return found


def put(s: socket.socket, datagrams: Sequence[Datagram], pid: int) -> None:
    """Queue ``datagrams`` on ``s``, a socket in the network namespace of ``pid``. Raises ``OSError`` if one does not arrive.

    They are sent over the loopback interface with the mark :data:`mig.network.rules.CRIU`, which our packet rules accept.
    """
    if not datagrams:
        return
    host, port = plain_address(s.getsockname())
    # the kernel may choose another socket of the same port, where we cannot see it arrive
    shared = s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT) or s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)
    with netlink.within(pid), _larger_buffer(s, sum(2 * len(data) + _OVERHEAD for _, data in datagrams)), contextlib.ExitStack() as opened:
        raw: dict[int, socket.socket] = {}
        for name, data in datagrams:
            sender = plain_address(name)  # a dual-stack socket reports an IPv4 sender as ::ffff:a.b.c.d
            family = socket.AF_INET6 if ":" in sender[0] else socket.AF_INET
            if family not in raw:
                raw[family] = opened.enter_context(socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW))
                raw[family].setsockopt(socket.SOL_SOCKET, socket.SO_MARK, CRIU)
            to = host if host not in ("0.0.0.0", "::") else _reached_by(family, sender[0])
            before = Memory.of(s).unread
            with _accepting(s, name):
                raw[family].sendto(_packet(family, sender, (to, port), data), (to, 0))
                deadline = time.monotonic() + timeouts.BETWEEN()
                while not shared and Memory.of(s).unread == before:
                    if time.monotonic() > deadline:
                        raise OSError(errno.ETIMEDOUT, f"an unread datagram from {sender[0]} did not reach UDP port {port} again")
                    time.sleep(_POLL_S)


@contextlib.contextmanager
def _accepting(s: socket.socket, sender: tuple[str, int]) -> Iterator[None]:
    """Connect ``s`` to ``sender`` for a moment if it has another peer. The datagram came before the program's ``connect``."""
    with contextlib.ExitStack() as stack:
        peer = None
        with contextlib.suppress(OSError):  # it is not connected
            peer = s.getpeername()
        if peer is not None and peer[:2] != tuple(sender):
            s.connect(tuple(sender))
            stack.callback(s.connect, peer)
        yield


def send_again(sender: tuple[str, int], to: tuple[str, int], data: bytes) -> None:
    """Make a datagram from ``sender`` arrive once more at ``to``. Raises ``OSError``, also if that is not a unicast address of ours."""
    family = socket.AF_INET6 if ":" in to[0] else socket.AF_INET
    if ipaddress.ip_address(to[0]).is_multicast:
        raise OSError(errno.EADDRNOTAVAIL, "other machines would get it twice")
    with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:  # without SO_BROADCAST
        raw.bind((to[0], 0))
        raw.sendto(_packet(family, sender, to, data), (to[0], 0))


@contextlib.contextmanager
def _larger_buffer(s: socket.socket, needed: int) -> Iterator[None]:
    """Enlarge the receive buffer for a moment: the same datagrams may be charged more than they were the first time."""
    size, locked = s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF), s.getsockopt(socket.SOL_SOCKET, BUF_LOCK)
    s.setsockopt(socket.SOL_SOCKET, RCVBUFFORCE, (size + needed) // 2)  # the kernel doubles it
    try:
        yield
    finally:
        s.setsockopt(socket.SOL_SOCKET, RCVBUFFORCE, size // 2)
        s.setsockopt(socket.SOL_SOCKET, BUF_LOCK, locked)


def _reached_by(family: int, sender: str) -> str:
    """The local address that ``sender`` is most likely to have used for a socket with a wildcard address."""
    with socket.socket(family, socket.SOCK_DGRAM) as s:
        try:
            s.connect((sender, 9))
        except OSError:  # no route back, or a link-local sender
            return "::1" if family == socket.AF_INET6 else "127.0.0.1"
        return str(s.getsockname()[0])


def _packet(family: int, sender: tuple[str, int], to: tuple[str, int], data: bytes) -> bytes:
    ends = socket.inet_pton(family, sender[0]) + socket.inet_pton(family, to[0])
    size = 8 + len(data)
    head = struct.pack(">HHH", sender[1], to[1], size)
    check = checksum(ends, socket.IPPROTO_UDP, head + bytes(2) + data) if family == socket.AF_INET6 else bytes(2)  # 0: there is none
    return ip_header(ends, socket.IPPROTO_UDP, size) + head + check + data


def ip_header(ends: bytes, protocol: int, size: int) -> bytes:
    """Build an IP header for a raw socket. ``ends`` is the source and destination address, of either family; ``size`` the payload's
    length.
    """
    if len(ends) == 8:
        return struct.pack(">BBHHHBBH", 0x45, 0, 20 + size, 0, 0, 64, protocol, 0) + ends
    return struct.pack(">IHBB", 6 << 28, size, protocol, 64) + ends


def checksum(ends: bytes, protocol: int, segment: bytes) -> bytes:
    """Compute the checksum of a TCP or UDP segment whose checksum field is zero."""
    words = ends + struct.pack(">II", len(segment), protocol) + segment
    total = sum(struct.unpack(f">{(len(words) + 1) // 2}H", words + bytes(len(words) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return struct.pack(">H", ~total & 0xFFFF or 0xFFFF)
