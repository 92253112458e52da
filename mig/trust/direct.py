"""In-process TLS connections (``direct.c``), without the relay, for processes that send or receive gigabytes.

Such a connection implements the needed part of the socket interface, but cannot be passed to another process.

These processes are root, so OpenSSL gets only a signed handshake there (:mod:`mig.trust.signed_handshake`). Any other peer, such as an
older version, is left to the unprivileged relay.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
from collections.abc import Sequence
from functools import cache

from mig import native, timeouts, wire
from mig.trust import links, store
from mig.trust.signed_handshake import MARK, SignedHandshake
from mig.trust.store import Peer

_FLIGHT = 1 << 14


@cache
def _context() -> int:
    context = native.library().direct_prepare(os.fsencode(store.pem()))
    if not context:
        raise OSError(errno.EIO, f"no TLS with {store.pem()}")
    return int(context)


def warm_up() -> None:
    """Load and initialize OpenSSL for the processes that this one forks, without reading the node's key. Raises ``OSError``."""
    native.library().direct_prepare(os.fsencode(os.devnull))


def prepare() -> None:
    """Create the TLS context now, which saves the first connection some milliseconds."""
    _context()


class Direct:
    """One in-process TLS connection with a socket-like interface. One thread may read while another writes."""

    family = socket.AF_UNIX
    """AF_UNIX, as for a relayed connection, so that callers set no TCP options."""

    def __init__(self, tcp: socket.socket, *, server: bool) -> None:
        """Take over a TCP connection on which nothing has been exchanged yet."""
        self._lib = native.library()
        self._tcp = tcp
        self._ms = -1
        self.more = False
        """Whether more data may be buffered that poll would not report."""
        self.handle = self._lib.direct_begin(_context(), tcp.fileno(), server)
        """The ``struct direct`` pointer for the C library's functions."""
        if not self.handle:
            raise MemoryError

    def __del__(self) -> None:  # not sooner: another thread may be waiting in it
        if getattr(self, "handle", None):
            self._lib.direct_free(self.handle)
            self._tcp.close()

    def shake(self, token: bytes, seconds: float) -> bytes:
        """Do the TLS handshake, signed with ``token``, and return a handshake report in the relay's format. Raises ``OSError``."""
        peer, theirs = SignedHandshake(self._tcp, token, seconds), b""
        told, ours = ctypes.create_string_buffer(links.HEADER), ctypes.create_string_buffer(_FLIGHT)
        while True:
            is_over = self._lib.direct_handshake(self.handle, theirs, len(theirs), told)
            while size := self._lib.direct_flight(self.handle, ours, _FLIGHT):
                peer.sendall(ours.raw[:size])
            if is_over:
                self._tcp.setblocking(False)
                return told.raw
            theirs = peer.receive()

    def fileno(self) -> int:
        """Return the TCP socket's descriptor for polling, or -1 if it is closed."""
        return self._tcp.fileno()

    def settimeout(self, seconds: float | None) -> None:
        """Set the read timeout. Writes always block until there is buffer space."""
        self._ms = -1 if seconds is None else round(seconds * 1000)

    def setblocking(self, on: bool) -> None:
        """Make reads block without a timeout, or not at all."""
        self._ms = -1 if on else 0

    def setsockopt(self, level: int, option: int, value: int) -> None:
        """Set an option on the underlying TCP socket."""
        self._tcp.setsockopt(level, option, value)

    def recv_into(self, buffer: bytearray | memoryview, *, peek: bool = False) -> int:
        """Read into ``buffer`` like a socket; a close without TLS shutdown counts as EOF. Raises ``BlockingIOError`` or
        ``TimeoutError``.
        """
        n = int(self._lib.direct_read(self.handle, native.address(buffer), len(buffer), self._ms, peek))
        if n < 0:
            self.more = False
            raise TimeoutError("nothing has come") if self._ms else BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        self.more = n == len(buffer)
        return n

    def recv(self, size: int, flags: int = 0) -> bytes:
        """Read like a socket. ``MSG_PEEK`` and ``MSG_DONTWAIT`` are supported."""
        b, ms = bytearray(size), self._ms
        self._ms = 0 if flags & socket.MSG_DONTWAIT else ms
        try:
            return bytes(b[: self.recv_into(b, peek=bool(flags & socket.MSG_PEEK))])
        finally:
            self._ms = ms

    def sendall(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of ``data``, blocking as needed. Raises ``OSError``."""
        self._write(data)

    def _write(self, data: bytes | bytearray | memoryview, *, more: bool = False) -> None:
        if broken := self._lib.direct_write(self.handle, native.address(data), len(data), more):
            raise OSError(broken, os.strerror(broken))

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Send all of ``data``, and return its length."""
        self.sendall(data)
        return len(data)

    def sendmsg(self, buffers: Sequence[bytes | bytearray | memoryview]) -> int:
        """Send all ``buffers``, and return their total length."""
        for n, b in enumerate(buffers, 1):
            self._write(b, more=n < len(buffers))
        return sum(map(len, buffers))

    @property
    def waited(self) -> float:
        """Seconds that writes have spent waiting for send buffer space."""
        return float(self._lib.direct_waited(self.handle))

    def shutdown(self, how: int) -> None:
        """Shut the connection down like a socket. ``SHUT_RDWR`` may come from another thread, and wakes blocked readers and writers."""
        if how == socket.SHUT_WR:
            self._lib.direct_end(self.handle)
        else:
            self._tcp.shutdown(how)

    def close(self) -> None:
        """Shut down both directions; idempotent."""
        if self._tcp.fileno() >= 0:
            try:
                self._tcp.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # it has ended


Connection = socket.socket | Direct


def dial(node: int | None, addr: str, port: int, token: bytes | None, *, timeout: float, dead_after: float = 300) -> Connection:
    """Connect to a node like :func:`mig.trust.links.dial`, but with in-process TLS.

    ``token`` is the secret that signs the handshake. It is None if the peer cannot sign, and then the relay is used.
    """
    if token is None:
        return links.dial(node, addr, port, timeout=timeout, dead_after=dead_after)
    s = links.tcp(addr)
    try:
        s.settimeout(timeout)
        s.connect((addr, port))
        wire.tune(s, dead_after)
        d = Direct(s, server=False)
        links.identify_peer(d.shake(token, timeout), node)
        return d
    except BaseException:
        s.close()
        raise


def answer(conn: socket.socket, token: bytes, *, dead_after: float = 300) -> tuple[Connection, Peer]:
    """Authenticate an accepted connection like :func:`mig.trust.links.answer`. Closes ``conn`` on failure.

    A handshake that is signed with ``token`` gets in-process TLS, and an unsigned one the relay.
    """
    try:
        conn.settimeout(timeouts.PROOF())
        if conn.recv(1, socket.MSG_PEEK) != MARK:
            return links.answer(conn, dead_after=dead_after)
        wire.tune(conn, dead_after)
        d = Direct(conn, server=True)
        return d, links.identify_peer(d.shake(token, timeouts.PROOF()), None)
    except BaseException:
        conn.close()
        raise
