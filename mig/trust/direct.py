"""Encrypted connections without a relay, for who sends or receives gigabytes: TLS is spoken in this process (``direct.c``).

Such a connection looks like a socket, as far as is needed, but cannot be handed to another process.  At the other end may be a relay.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
from collections.abc import Sequence
from functools import cache

from mig import native, timeouts, wire
from mig.trust import links, listening, store
from mig.trust.store import Peer


@cache
def _context() -> int:
    context = native.library().direct_prepare(os.fsencode(store.pem()))
    if not context:
        raise OSError(errno.EIO, f"no TLS with {store.pem()}")
    return int(context)


def prepare() -> None:
    """Do now what the first connection needs, which takes some milliseconds."""
    _context()


class Direct:
    """One connection.  One thread may read while another writes."""

    family = socket.AF_UNIX
    """As what is behind a relay: there is nothing to tune."""

    def __init__(self, tcp: socket.socket, *, server: bool) -> None:
        """Takes over a TCP connection, on which nothing was said yet."""
        self._lib = native.library()
        self._tcp = tcp
        self._ms = -1
        self.more = False
        """Something may have come of which no poll tells."""
        self.handle = self._lib.direct_begin(_context(), tcp.fileno(), server)
        """For the functions of the library."""
        if not self.handle:
            raise MemoryError

    def __del__(self) -> None:  # not sooner: another thread may be waiting in it
        if getattr(self, "handle", None):
            self._lib.direct_free(self.handle)
            self._tcp.close()

    def shake(self, seconds: float) -> bytes:
        """The handshake; what the relay tells of one.  Raises ``TimeoutError``."""
        told = ctypes.create_string_buffer(links.HEADER)
        if not self._lib.direct_shake(self.handle, seconds, told):
            raise TimeoutError("no encrypted connection: the other end says nothing")
        return told.raw

    def fileno(self) -> int:
        """For poll; -1 when it is closed."""
        return self._tcp.fileno()

    def settimeout(self, seconds: float | None) -> None:
        """For reading; who writes waits until there is room."""
        self._ms = -1 if seconds is None else round(seconds * 1000)

    def setblocking(self, on: bool) -> None:
        """As :meth:`settimeout`, with None or 0."""
        self._ms = -1 if on else 0

    def setsockopt(self, level: int, option: int, value: int) -> None:
        """Of the TCP connection."""
        self._tcp.setsockopt(level, option, value)

    def recv_into(self, buffer: bytearray | memoryview, *, peek: bool = False) -> int:
        """As a socket's; an end that nobody announced counts as one.  Raises ``BlockingIOError``, ``TimeoutError``."""
        n = int(self._lib.direct_read(self.handle, native.address(buffer), len(buffer), self._ms, peek))
        if n < 0:
            self.more = False
            raise TimeoutError("nothing has come") if self._ms else BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        self.more = n == len(buffer)
        return n

    def recv(self, size: int, flags: int = 0) -> bytes:
        """As a socket's, with ``MSG_PEEK`` and ``MSG_DONTWAIT``."""
        b, ms = bytearray(size), self._ms
        self._ms = 0 if flags & socket.MSG_DONTWAIT else ms
        try:
            return bytes(b[: self.recv_into(b, peek=bool(flags & socket.MSG_PEEK))])
        finally:
            self._ms = ms

    def sendall(self, data: bytes | bytearray | memoryview) -> None:
        """As a socket's.  Raises ``OSError``."""
        self._write(data)

    def _write(self, data: bytes | bytearray | memoryview, *, more: bool = False) -> None:
        if broken := self._lib.direct_write(self.handle, native.address(data), len(data), more):
            raise OSError(broken, os.strerror(broken))

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """All of it."""
        self.sendall(data)
        return len(data)

    def sendmsg(self, buffers: Sequence[bytes | bytearray | memoryview]) -> int:
        """All of them."""
        for n, b in enumerate(buffers, 1):
            self._write(b, more=n < len(buffers))
        return sum(map(len, buffers))

    @property
    def waited(self) -> float:
        """Seconds for which the line had no room for what was to be sent."""
        return float(self._lib.direct_waited(self.handle))

    def shutdown(self, how: int) -> None:
        """As a socket's; with ``SHUT_RDWR`` also from another thread, which ends what the others wait for."""
        if how == socket.SHUT_WR:
            self._lib.direct_end(self.handle)
        else:
            self._tcp.shutdown(how)

    def close(self) -> None:
        """Nothing more is sent or received; idempotent."""
        if self._tcp.fileno() >= 0:
            try:
                self._tcp.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # it has ended


Connection = socket.socket | Direct


def dial(node: int | None, addr: str, port: int, *, timeout: float, dead_after: float = 300) -> Direct:
    """As :func:`mig.trust.links.dial`."""
    s = links.tcp(addr)
    try:
        s.settimeout(timeout)
        s.connect((addr, port))
        wire.tune(s, dead_after)
        d = Direct(s, server=False)
        links.met(d.shake(timeout), node)
        return d
    except BaseException:
        s.close()
        raise


def accept(conn: socket.socket, *, dead_after: float = 300) -> tuple[Connection, Peer]:
    """As :func:`answer` for a connection from the address of a node, else as :func:`mig.trust.links.answer`.

    The caller is root, so what anybody else sends is left to the relay, which has no privileges.  A node behind NAT is served that way too.
    """
    try:
        member = links.addresses().has(listening.plain(conn.getpeername()[0]))
    except BaseException:
        conn.close()
        raise
    return answer(conn, dead_after=dead_after) if member else links.answer(conn, dead_after=dead_after)


def answer(conn: socket.socket, *, dead_after: float = 300) -> tuple[Direct, Peer]:
    """As :func:`mig.trust.links.answer`; the accepted connection is closed if it fails."""
    try:
        wire.tune(conn, dead_after)
        d = Direct(conn, server=True)
        return d, links.met(d.shake(timeouts.PROOF()), None)
    except BaseException:
        conn.close()
        raise
