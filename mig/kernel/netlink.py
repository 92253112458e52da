"""A minimal netlink client, for reading and changing the kernel's addresses, routes and packet rules."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence

from mig.kernel import libc

ROUTE, SOCK_DIAG, NETFILTER = 0, 4, 12
"""The netlink protocol numbers."""
REQUEST, ACK, ROOT, EXCLUSIVE, CREATE, APPEND = 0x1, 0x4, 0x100, 0x200, 0x400, 0x800
DUMP = 0x300
ERROR, DONE = 2, 3
NESTED = 0x8000
_ANSWER_S = 10.0
_MOST = 1 << 17
_HEADER = struct.Struct("=IH2xI")  # length, type, sequence number
_SO_SNDBUFFORCE, _SOL_NETLINK, _CAP_ACK = 32, 270, 10

Message = tuple[int, int, bytes]
"""A netlink message: its type, flags and payload."""


def attribute(kind: int, *data: bytes) -> bytes:
    """Encode one attribute with ``data`` as its value. For nested attributes, pass ``kind | NESTED``."""
    body = b"".join(data)
    return struct.pack("=HH", 4 + len(body), kind) + body + bytes(-len(body) % 4)


def number(kind: int, value: int) -> bytes:
    """Encode a 32-bit big-endian attribute, as netfilter expects."""
    return attribute(kind, struct.pack(">I", value))


def text(kind: int, value: str) -> bytes:
    """Encode a NUL-terminated string attribute."""
    return attribute(kind, value.encode() + b"\0")


def attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute in ``data``."""
    at = 0
    while at + 4 <= len(data):
        size, kind = struct.unpack_from("=HH", data, at)
        yield kind & 0x3FFF, data[at + 4 : at + size]
        at += max(4, (size + 3) & ~3)


def packed(messages: Iterable[Message], first: int = 1) -> bytes:
    """Serialize messages for sending, with sequence numbers starting at ``first``."""
    out = bytearray()
    for n, (kind, flags, body) in enumerate(messages, first):
        out += struct.pack("=IHHII", 16 + len(body), kind, flags, n, 0) + body + bytes(-len(body) % 4)
    return bytes(out)


@contextlib.contextmanager
def within(pid: int) -> Iterator[None]:
    """Switch the calling thread to the network namespace of ``pid`` (0: no switch) for the block. Sockets created there stay there."""
    if not pid or os.path.samestat(os.stat("/proc/thread-self/ns/net"), os.stat(f"/proc/{pid}/ns/net")):
        yield
        return
    there = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY)
    try:
        with entered(there):
            yield
    finally:
        os.close(there)


@contextlib.contextmanager
def entered(there: int = -1) -> Iterator[None]:
    """Switch the calling thread to the network namespace with descriptor ``there`` (-1: a new one) for the block."""
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        if there < 0:
            libc.unshare(libc.CLONE_NEWNET)
        else:
            libc.setns(there, libc.CLONE_NEWNET)
        try:
            yield
        finally:
            libc.setns(home, libc.CLONE_NEWNET)
    finally:
        os.close(home)


def connection(protocol: int, pid: int = 0) -> socket.socket:
    """Open a netlink socket in the network namespace of process ``pid`` (0: ours)."""
    with within(pid):
        return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)


class Netlink:
    """A netlink socket for queries and changes in the network namespace of process ``pid`` (0: ours)."""

    def __init__(self, protocol: int, pid: int = 0) -> None:
        self.sock = connection(protocol, pid)
        self.sock.bind((0, 0))
        self.sock.settimeout(_ANSWER_S)
        self.sock.setsockopt(_SOL_NETLINK, _CAP_ACK, 1)  # an error does not quote the request, which may be larger than our buffer

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self.sock.close()

    def _send(self, data: bytes) -> None:
        """Send ``data`` as one datagram, as a transaction requires, enlarging the socket's buffer if necessary."""
        if len(data) > 1 << 16 and 2 * len(data) > self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF):
            self.sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, len(data))
        self.sock.sendall(data)

    def change(self, messages: Sequence[Message], what: str) -> None:
        """Send the messages, the last of which must request an ACK. Raises ``OSError``, prefixed with ``what``, for the first that
        fails.
        """
        self._send(packed(messages))
        last = max(n for n, (_, flags, _) in enumerate(messages, 1) if flags & ACK)
        failed = 0
        while True:
            for kind, seq, body in _each(self.sock.recv(_MOST)):
                if kind == ERROR:
                    failed = failed or -int.from_bytes(body[:4], "little", signed=True)
                    if seq >= last or (failed and seq < 1):
                        if failed:
                            raise OSError(failed, f"{what}: {os.strerror(failed)}")
                        return

    def ask(self, kind: int, body: bytes, *, ack: bool = False) -> bytes:
        """Send a request and return the payload of its single reply. Set ``ack`` if it has no other reply. Raises ``OSError``."""
        self._send(packed([(kind, REQUEST | (ACK if ack else 0), body)]))
        answer, _, content = next(_each(self.sock.recv(_MOST)))
        if answer == ERROR:
            _check(content)
        return content

    def dump(self, kind: int, body: bytes, *, longer_than: int = -1) -> list[tuple[int, bytes]]:
        """Dump a kernel table, and return the type and payload of each message with more bytes than ``longer_than``. Raises ``OSError``."""
        self._send(packed([(kind, REQUEST | DUMP, body)]))
        out: list[tuple[int, bytes]] = []
        while True:
            for answer, _, content in _each(self.sock.recv(_MOST), longer_than):
                if answer in (DONE, ERROR):
                    _check(content)
                    return out
                out.append((answer, content))


def _check(content: bytes) -> None:
    if (error := -int.from_bytes(content[:4], "little", signed=True)) > 0:
        raise OSError(error, os.strerror(error))


def _each(data: bytes, longer_than: int = -1) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, sequence number and payload of each message in ``data`` that is a status, or has a longer payload."""
    at, last = 0, len(data) - 16
    while at <= last:
        size, kind, seq = _HEADER.unpack_from(data, at)
        if size - 16 > longer_than or kind <= DONE:
            yield kind, seq, data[at + 16 : at + size]
        at += (size + 3) & ~3 if size > 16 else 16
