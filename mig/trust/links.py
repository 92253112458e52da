"""Encrypted connections between nodes: TLS 1.3 with both certificates pinned. Every TCP connection of the pool is made or accepted here.

Callers get a plain unix socket. Behind it, a relay process (``relay.c``, one for each process that has connections) speaks TLS with the
other node. Like a bare TCP connection, it can thus be used with any I/O call, be passed to another process and outlive its first owner.
For home's files, the relay itself copies between /dev/fuse and the network (:mod:`.relay_control`). With both ends on two cores:
0.9 GB/s, 80 us of added round-trip time, and 1.4 ms to connect. A move makes its connections before the freeze.

A guest's connection to its home is *lasting*, that is, resumable. If its TCP connection goes silent (a long outage, or an address
change), the client's relay opens another, and both sides retransmit what did not arrive (``resume.c``). The process that accepts the new
TCP connection gets :class:`Resumed`.

A certificate's owner is looked up in :mod:`mig.trust.store`. An unknown certificate is waited for briefly, because a new node's first
connection may arrive before its gossip.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import time
from collections.abc import Collection

from mig import timeouts, wire
from mig.kernel.ready import readable
from mig.records import record
from mig.trust import relay_control, spares, store
from mig.trust.addresses import Addresses
from mig.trust.relay_control import CLIENT, LASTING, SERVER
from mig.trust.store import Peer

_DIGEST, _TEXT = 32, 127
HEADER = 1 + _DIGEST + _TEXT
"""The size in bytes of the relay's handshake report."""
_PROVED, _RESUMED, _SILENT, _HUNG_UP = 1, 2, 3, 4
_POLL_S = 0.05
_AHEAD_S = 0.1
"""Timeout in seconds for the TCP connection of a spare. The next guest may be waiting."""
NOBODY = Peer(0, "")
"""The peer that stands for any certificate that the pool does not know."""


class Stranger(wire.WireError):
    """The peer's certificate is unknown to the pool, or belongs to another node than the expected one."""


class Resumed(wire.WireError):
    """The accepted TCP connection resumed an earlier connection, so the acceptor has nothing to do."""


class HungUp(wire.WireError):
    """The peer closed the connection before authenticating: it timed out, or only probed the port. ``silent``: it sent nothing."""

    silent = False


@record()
class _Lasting:
    """The server of one of this process's resumable connections."""

    node: int
    addr: str
    port: int


_lasting: dict[int, _Lasting] = {}
_store: store.Store | None = None
_addresses: Addresses | None = None


def known() -> store.Store:
    """The table of certificates."""
    global _store
    if _store is None:
        _store = store.Store()
    return _store


def addresses() -> Addresses:
    """The table of addresses."""
    global _addresses
    if _addresses is None:
        _addresses = Addresses()
    return _addresses


def descriptors() -> set[int]:
    """Return the descriptors with which this process controls its relay, and those of its spares."""
    return relay_control.descriptors() | spares.descriptors()


def retain(numbers: Collection[int]) -> None:
    """Forget the resumable connections of a guest that has ended: all but ``numbers``."""
    for number in _lasting.keys() - set(numbers):
        del _lasting[number]


def follow() -> None:
    """Give the relay the current addresses of the servers of our resumable connections. Call this every few seconds."""
    for number, to in _lasting.items():
        addr = addresses().of(to.node)
        if addr and addr != to.addr:
            to.addr = addr
            relay_control.set_address(number, _sockaddr(addr, to.port))


def _sockaddr(addr: str, port: int) -> bytes:
    """Pack an address as ``struct sockaddr_in`` or ``sockaddr_in6``."""
    family = _family(addr)
    if family == socket.AF_INET:
        return struct.pack("=H", family) + struct.pack(">H", port) + socket.inet_pton(family, addr) + bytes(8)
    return struct.pack("=H", family) + struct.pack(">HI", port, 0) + socket.inet_pton(family, addr) + bytes(4)


def _fingerprint(header: bytes | bytearray) -> str:
    """Return the peer's fingerprint from a handshake report.

    Raises :class:`Resumed`, :class:`HungUp`, or :class:`wire.WireError` if the handshake failed for another reason.
    """
    if header[0] == _RESUMED:
        raise Resumed("the connection resumes an earlier one")
    if header[0] != _PROVED:
        text = bytes(header[1 + _DIGEST :]).split(b"\0")[0].decode(errors="replace")
        why = f"no encrypted connection: {text}"
        if header[0] not in (_SILENT, _HUNG_UP):
            raise wire.WireError(why)
        gone = HungUp(why)
        gone.silent = header[0] == _SILENT
        raise gone
    return store.fingerprint(bytes(header[1 : 1 + _DIGEST]))


def _wrong(peer: Peer | None, fp: str, meant: int | None) -> Stranger:
    if peer is None:
        return Stranger(f"its certificate {fp} is not known in the pool (has it our cluster key?)")
    return Stranger(f"its certificate is that of {peer.name} (id {peer.id}), not of node {meant}")


# -- in the running loop ----------------------------------------------------------------------------------------------------------


def silence(e: OSError) -> str:
    """Describe why :func:`connect` failed, worded to follow "cannot be reached: "."""
    return os.strerror(e.errno) if e.errno else str(e) or "no answer"


async def connect(
    node: int | None, addr: str, port: int, *, timeout: float | None = None, dead_after: float = 300, lasting: bool = False
) -> socket.socket:
    """Open an encrypted, non-blocking connection to the node with ID ``node``, or to any node of the pool if that is None.

    ``dead_after`` is the timeout in seconds for an unresponsive peer. A ``lasting`` connection can resume over a new TCP connection.
    Raises ``OSError``, ``TimeoutError``, or :class:`Stranger` if the wrong node answers.
    """
    addr = _near(node, addr) if lasting else addr
    if (plain := _ready_spare(spares.Server(node, addr, port, lasting))) is None:
        async with asyncio.timeout(timeout or timeouts.PROOF()):
            s = tcp(addr)
            try:
                s.setblocking(False)
                await asyncio.get_running_loop().sock_connect(s, (addr, port))
                wire.tune(s, dead_after)
            except BaseException:
                s.close()
                raise
            plain, _ = await authenticate(relay_control.hand_over(s, LASTING if lasting else CLIENT), node)
    if lasting:
        _note(plain, node, addr, port)
    return plain


def connect_ahead(node: int, addr: str, port: int, count: int = 1, *, dead_after: float, lasting: bool = False) -> None:
    """Replace this process's spares (:mod:`mig.trust.spares`) with ``count`` that :func:`connect` can use. Blocks briefly."""
    spares.close()
    addr = _near(node, addr) if lasting else addr
    with contextlib.suppress(OSError):  # connect() tries again, and reports the error
        for _ in range(min(count, spares.MOST)):
            with tcp(addr) as s:
                s.settimeout(_AHEAD_S)
                s.connect((addr, port))
                wire.tune(s, dead_after)
                spares.add(spares.Server(node, addr, port, lasting), relay_control.hand_over(s, LASTING if lasting else CLIENT))


def _ready_spare(server: spares.Server) -> socket.socket | None:
    """Return a spare that has finished its handshake with the right node, and is still open. Close those that are not."""
    while (plain := spares.take(server)) is not None:
        plain.setblocking(False)
        with contextlib.suppress(OSError):
            peer = known().who(_fingerprint(report)) if len(report := plain.recv(HEADER)) == HEADER else None
            if peer is not None and peer.id == server.node and not readable(plain, seconds=0):
                return plain
        plain.close()
    return None


def _near(node: int | None, addr: str) -> str:
    """Return the address at which this node reaches ``node``, or else ``addr``, which the node named itself. A machine may have several."""
    return (addresses().of(node) if node is not None else "") or addr


def _note(plain: socket.socket, node: int | None, addr: str, port: int) -> None:
    if node is not None:
        _lasting[relay_control.number_of(plain)] = _Lasting(node, addr, port)


async def accept(
    conn: socket.socket, *, timeout: float | None = None, dead_after: float = 300, strangers: bool = False
) -> tuple[socket.socket, Peer]:
    """Authenticate an accepted TCP connection, and return its plaintext socket and the peer. ``conn`` is always closed.

    With ``strangers``, an unknown peer is returned as :data:`NOBODY` instead of raising. Otherwise as :func:`connect`.
    """
    async with asyncio.timeout(timeout or timeouts.PROOF()):
        return await authenticate(begin_accept(conn, dead_after), strangers=strangers)


def begin_accept(conn: socket.socket, dead_after: float) -> socket.socket:
    """Have the relay begin the handshake of an accepted connection, which is closed. Return the socket for :func:`authenticate`."""
    with conn:
        wire.tune(conn, dead_after)
        return relay_control.hand_over(conn, SERVER)


async def authenticate(plain: socket.socket, node: int | None = None, *, strangers: bool = False) -> tuple[socket.socket, Peer]:
    """Wait, without a timeout, for the handshake behind ``plain``, which is closed on failure. Otherwise as :func:`accept`."""
    try:
        plain.setblocking(False)
        try:
            fp = _fingerprint(await wire.arecv_exact(plain, HEADER))
        except EOFError:
            raise wire.WireError("no encrypted connection: the relay ended") from None
        deadline = time.monotonic() + timeouts.STRANGER()
        while (peer := known().who(fp)) is None or node not in (None, peer.id):
            if time.monotonic() > deadline:
                if strangers and peer is None:
                    return plain, NOBODY
                raise _wrong(peer, fp, node)
            await asyncio.sleep(_POLL_S)
        return plain, peer
    except BaseException:
        plain.close()
        raise


# -- blocking ---------------------------------------------------------------------------------------------------------------------


def dial(
    node: int | None, addr: str, port: int, *, timeout: float | None = None, dead_after: float = 300, lasting: bool = False
) -> socket.socket:
    """Open an encrypted connection like :func:`connect`, but blocking, for helpers and threads. Returns a blocking socket."""
    addr = _near(node, addr) if lasting else addr
    s = tcp(addr)
    try:
        s.settimeout(timeout or timeouts.PROOF())
        s.connect((addr, port))
        wire.tune(s, timeouts.grace() if lasting else dead_after)
    except BaseException:
        s.close()
        raise
    plain, _ = _handshake_blocking(s, LASTING if lasting else CLIENT, node, timeout)
    if lasting:
        _note(plain, node, addr, port)
    return plain


def answer(conn: socket.socket, *, timeout: float | None = None, dead_after: float = 300) -> tuple[socket.socket, Peer]:
    """Authenticate an accepted TCP connection like :func:`accept`, but blocking."""
    try:
        wire.tune(conn, dead_after)
        return _handshake_blocking(conn, SERVER, None, timeout)
    finally:
        conn.close()


def _handshake_blocking(conn: socket.socket, role: bytes, node: int | None, timeout: float | None) -> tuple[socket.socket, Peer]:
    plain = relay_control.hand_over(conn, role)
    try:
        plain.settimeout(timeout or timeouts.PROOF())
        try:
            report = wire.recv_exact(plain, HEADER)
        except EOFError:
            raise wire.WireError("no encrypted connection: the relay ended") from None
        peer = identify_peer(report, node)
        plain.settimeout(None)
        return plain, peer
    except BaseException:
        plain.close()
        raise


def identify_peer(report: bytes | bytearray, node: int | None) -> Peer:
    """Return the peer named by the handshake report ``report``, waiting briefly for an unknown certificate. ``node`` is the expected ID.

    Raises as :func:`dial`.
    """
    fp = _fingerprint(report)
    deadline = time.monotonic() + timeouts.STRANGER()
    while (peer := known().who(fp)) is None or node not in (None, peer.id):
        if time.monotonic() > deadline:
            raise _wrong(peer, fp, node)
        time.sleep(_POLL_S)
    return peer


def tcp(addr: str) -> socket.socket:
    """A socket for connections to this address."""
    return socket.socket(_family(addr), socket.SOCK_STREAM | socket.SOCK_CLOEXEC)


def _family(addr: str) -> int:
    return socket.AF_INET6 if ":" in addr else socket.AF_INET
