"""Encrypted connections between nodes: TLS 1.3 with both ends pinned.  Every TCP connection of the pool is made or accepted here.

What is returned is a plain unix socket; behind it a relay process of ours (``relay.c``, one for each process that has connections) speaks
TLS with the other node.  So a connection can be read and written in any way, handed to another process and outlive its first owner, as a
bare TCP connection can.  Home's files go from /dev/fuse to the wire in the relay itself (:func:`carry_fuse`).  Measured on two cores for
both ends together: 0.9 GB/s, 80 us more for a question and its answer, 1.4 ms for a connection; those of a move are made before its freeze.

A connection of a guest to its home is *lasting*: its client's relay makes another TCP connection when the first is silent (a long cut,
or an address that one of the two machines has no longer), and both send again what did not arrive (``resume.c``).  Whoever accepts
hears of it as of one that is not for him (:class:`Resumed`).

The certificate's owner is looked up in :mod:`mig.trust.store`.  A certificate that is not known *yet* is waited for: gossip and the
first connection of a new node may cross.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import struct
import subprocess
import threading
import time

from mig import paths, timeouts, wire
from mig.kernel.ready import readable
from mig.records import record
from mig.trust import store
from mig.trust.addresses import Addresses
from mig.trust.store import Peer
from mig.trust.verdicts import Verdicts

_DIGEST, _TEXT = 32, 127
HEADER = 1 + _DIGEST + _TEXT
"""Bytes that are told of a handshake."""
_CLIENT, _LASTING, _SERVER, _FUSE, _END, _ADDRESS = b"C", b"L", b"S", b"F", b"X", b"A"
_TUN, _QUEUE, _PAUSE, _RESUME = b"T", b"N", b"P", b"R"
_PROVED, _RESUMED, _SILENT, _HUNG_UP = 1, 2, 3, 4
_ORDER = struct.Struct("=Qc7x")
"""An order to the relay: the number of a connection (the inode of our end of it), and what to do."""
_PACKETS = struct.Struct("=QcBHHxx")
"""The same for packets: whether it begins paused, the number of the queue, and the largest packet of the cell's device."""
_LOOK = 0.05
NOBODY = Peer(0, "")
"""Somebody who has a certificate that the pool does not know."""


class Stranger(wire.WireError):
    """The other end proved a certificate that the pool does not know, or another than that of the node that was meant."""


class Resumed(wire.WireError):
    """The other end went on with a connection that was made before: nothing is left to do."""


class HungUp(wire.WireError):
    """The other end closed the connection before it had proved who it is: it has lost patience, or wanted to know no more than that our
    kernel answers (``silent``: it did not say a word)."""

    silent = False


@record()
class _Lasting:
    """Where a lasting connection of ours leads."""

    node: int
    addr: str
    port: int


@record()
class _Relay:
    """The running helper."""

    process: subprocess.Popen[bytes]
    control: socket.socket
    verdicts: Verdicts | None = None
    """From its first netfilter queue on."""

    def alive(self) -> bool:
        return self.process.poll() is None

    def close(self) -> None:
        if self.verdicts is not None:
            self.control.shutdown(socket.SHUT_RDWR)  # their thread has a duplicate
        self.control.close()


_relay: _Relay | None = None
_ending: list[subprocess.Popen[bytes]] = []
"""Relays that were let go and have not ended yet, to be reaped later."""
_lasting: dict[int, _Lasting] = {}
_lock = threading.Lock()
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


def start() -> None:
    """Start the relay now, so that the first connection does not wait for it (10 ms); idempotent."""
    with _lock:
        _running()


def stop() -> None:
    """Let the relay go: it ends with the last of its connections, and at once when there are none."""
    global _relay
    with _lock:
        if _relay is not None:
            _relay.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                _relay.process.wait(0.2)
            _ending[:] = [p for p in (*_ending, _relay.process) if p.poll() is None]
        _relay = None


def pid() -> int:
    """The relay's pid, 0 when there is none."""
    return _relay.process.pid if _relay is not None else 0


def _forget() -> None:
    """In a forked child: the relay is the parent's; the number of our copy of its socket may mean another descriptor by now."""
    global _relay, _lock
    _lock = threading.Lock()
    if _relay is not None:
        _relay.control.detach()
        _relay = None


os.register_at_fork(after_in_child=_forget)


def _running() -> _Relay:
    global _relay
    if _relay is None or not _relay.alive():
        if _relay is not None:
            _relay.close()
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            argv = [str(paths.libexec() / "relay"), "--serve", str(store.pem()), "--control", str(theirs.fileno())]
            process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], cwd="/")
        _relay = _Relay(process, ours)
    return _relay


def _hand_over(conn: socket.socket, role: bytes) -> socket.socket:
    """Give a TCP connection to the relay; returns our end of what it makes of it.  ``conn`` is closed here."""
    ours, theirs = socket.socketpair()
    order = _ORDER.pack(_number(ours), role)
    try:
        with _lock, conn, theirs:
            try:
                socket.send_fds(_running().control, [order], [conn.fileno(), theirs.fileno()])
            except ConnectionError:  # it died a moment ago
                _running().process.wait()
                socket.send_fds(_running().control, [order], [conn.fileno(), theirs.fileno()])
    except BaseException:
        ours.close()
        raise
    return ours


def _number(ours: socket.socket) -> int:
    return os.fstat(ours.fileno()).st_ino


def carry_fuse(ours: socket.socket, device: int, down: int) -> int:
    """From now on the relay itself carries FUSE messages between ``device`` and the connection behind ``ours``; returns its number.

    Nothing may be on its way.  ``down`` (an eventfd) is written when that ends: with the mount, the connection, :func:`end`, or with us.
    The caller may close all three.  Blocking, for a moment.  Raises ``OSError`` when the connection has ended.
    """
    return _carry(ours, _ORDER.pack(_number(ours), _FUSE), [device, down])


def _carry(ours: socket.socket, order: bytes, fds: list[int]) -> int:
    number = _number(ours)
    with _lock:
        socket.send_fds(_running().control, [order], fds)
    # our end stays open until the relay has let go of its own: an end seen before the order would be that of the connection
    ours.settimeout(timeouts.PROOF())
    if ours.recv(1):
        raise ConnectionError(errno.EPROTO, "the connection was not quiet")
    return number


def carry_tun(ours: socket.socket, device: int) -> int:
    """As :func:`carry_fuse`, for the packets of a TUN device: those of a guest's cell, whose home has :func:`carry_queue`.  It begins
    paused, see :func:`pause`."""
    return _carry(ours, _PACKETS.pack(_number(ours), _TUN, 1, 0, 0), [device])


def carry_queue(ours: socket.socket, queue: int, number: int, raw: list[int], mtu: int) -> int:
    """As :func:`carry_fuse`, for the packets of the netfilter queue ``number``, which are not read before :func:`pause` says so; what the
    other end sends leaves by the ``raw`` sockets for IPv4 and IPv6, and a third if there is one (:mod:`mig.network.large_segments`).
    ``mtu``: of
    the other end's device."""
    with _lock:
        relay = _running()
        relay.verdicts = relay.verdicts or Verdicts(relay.control)
    return _carry(ours, _PACKETS.pack(_number(ours), _QUEUE, 1, number, mtu), [queue, *raw])


def change_queue(connection: int, queue: int, number: int, raw: list[int], mtu: int) -> None:
    """What :func:`carry_queue` has called ``connection`` carries the packets of another queue, which are not read yet."""
    with _lock:
        socket.send_fds(_running().control, [_PACKETS.pack(connection, _QUEUE, 1, number, mtu)], [queue, *raw])


def pause(number: int, on: bool) -> None:
    """Nothing is read of what carries packets here, or it is again; a TUN device takes nothing either.  Returns when that is so, and a
    queue holds no packet any more that was forwarded.

    Blocking, for some 50 us.
    """
    bell = os.eventfd(0, os.EFD_CLOEXEC)
    try:
        with _lock:
            if _relay is None or not _relay.alive():
                return
            if verdicts := _relay.verdicts:
                verdicts.flush()  # room for the last report
            socket.send_fds(_relay.control, [_ORDER.pack(number, _PAUSE if on else _RESUME)], [bell])
        if not readable(bell, seconds=timeouts.PROOF()):
            raise TimeoutError("the relay does not answer")
        if verdicts:
            verdicts.flush()
    finally:
        os.close(bell)


def end(number: int) -> None:
    """End what :func:`carry_fuse` began; idempotent."""
    with _lock, contextlib.suppress(OSError):
        if _relay is not None and _relay.alive():
            _relay.control.send(_ORDER.pack(number, _END))


def follow() -> None:
    """Tell the relay where the nodes are now to which lasting connections of ours lead; to be called every few seconds."""
    for number, to in _lasting.items():
        addr = addresses().of(to.node)
        if addr and addr != to.addr:
            to.addr = addr
            with _lock, contextlib.suppress(OSError):
                if _relay is not None and _relay.alive():
                    _relay.control.send(_ORDER.pack(number, _ADDRESS) + _sockaddr(addr, to.port))


def _sockaddr(addr: str, port: int) -> bytes:
    """``struct sockaddr_in`` or ``sockaddr_in6``."""
    family = _family(addr)
    if family == socket.AF_INET:
        return struct.pack("=H", family) + struct.pack(">H", port) + socket.inet_pton(family, addr) + bytes(8)
    return struct.pack("=H", family) + struct.pack(">HI", port, 0) + socket.inet_pton(family, addr) + bytes(4)


def _fingerprint(header: bytes | bytearray) -> str:
    """The fingerprint that the relay reports.  Raises :class:`Resumed`, :class:`HungUp`, and :class:`wire.WireError` when there was no
    handshake for another reason."""
    if header[0] == _RESUMED:
        raise Resumed("the connection goes on with an older one")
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
    """Why :func:`connect` has failed, as the end of "cannot be reached: …"."""
    return os.strerror(e.errno) if e.errno else str(e) or "no answer"


async def connect(
    node: int | None, addr: str, port: int, *, timeout: float | None = None, dead_after: float = 300, lasting: bool = False
) -> socket.socket:
    """An encrypted connection to a process of node ``node`` (its id; None: of any node of the pool, where a token decides); non-blocking.

    ``dead_after``: seconds after which a silent peer is given up.  ``lasting``: it outlives its TCP connection.  Raises ``OSError``,
    ``TimeoutError``, and :class:`Stranger` when another than that node answers.
    """
    addr = _near(node, addr) if lasting else addr
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(timeout or timeouts.PROOF()):
        s = tcp(addr)
        try:
            s.setblocking(False)
            await loop.sock_connect(s, (addr, port))
            wire.tune(s, dead_after)
        except BaseException:
            s.close()
            raise
        plain, _ = await _meet(s, _LASTING if lasting else _CLIENT, node)
    if lasting:
        _note(plain, node, addr, port)
    return plain


def _near(node: int | None, addr: str) -> str:
    """Where we reach that node, which names an address of its own in what it asks of us: a machine may have several."""
    return (addresses().of(node) if node is not None else "") or addr


def _note(plain: socket.socket, node: int | None, addr: str, port: int) -> None:
    if node is not None:
        _lasting[_number(plain)] = _Lasting(node, addr, port)


async def accept(
    conn: socket.socket, *, timeout: float | None = None, dead_after: float = 300, strangers: bool = False
) -> tuple[socket.socket, Peer]:
    """The encrypted form of an accepted connection (closed here, whatever happens), and which node is there; as :func:`connect`.

    ``strangers``: whoever is not known is :data:`NOBODY`, and no error.
    """
    try:
        wire.tune(conn, dead_after)
        async with asyncio.timeout(timeout or timeouts.PROOF()):
            return await _meet(conn, _SERVER, None, strangers=strangers)
    finally:
        conn.close()


async def _meet(conn: socket.socket, role: bytes, node: int | None, *, strangers: bool = False) -> tuple[socket.socket, Peer]:
    plain = _hand_over(conn, role)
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
            await asyncio.sleep(_LOOK)
        return plain, peer
    except BaseException:
        plain.close()
        raise


# -- blocking ---------------------------------------------------------------------------------------------------------------------


def dial(node: int | None, addr: str, port: int, *, timeout: float | None = None, lasting: bool = False) -> socket.socket:
    """As :func:`connect`, blocking, for helpers and threads; the socket is blocking."""
    addr = _near(node, addr) if lasting else addr
    s = tcp(addr)
    try:
        s.settimeout(timeout or timeouts.PROOF())
        s.connect((addr, port))
        wire.tune(s, timeouts.grace()) if lasting else wire.tune(s)
    except BaseException:
        s.close()
        raise
    plain, _ = _meet_blocking(s, _LASTING if lasting else _CLIENT, node, timeout)
    if lasting:
        _note(plain, node, addr, port)
    return plain


def answer(conn: socket.socket, *, timeout: float | None = None, dead_after: float = 300) -> tuple[socket.socket, Peer]:
    """As :func:`accept`, blocking."""
    try:
        wire.tune(conn, dead_after)
        return _meet_blocking(conn, _SERVER, None, timeout)
    finally:
        conn.close()


def _meet_blocking(conn: socket.socket, role: bytes, node: int | None, timeout: float | None) -> tuple[socket.socket, Peer]:
    plain = _hand_over(conn, role)
    try:
        plain.settimeout(timeout or timeouts.PROOF())
        try:
            told = wire.recv_exact(plain, HEADER)
        except EOFError:
            raise wire.WireError("no encrypted connection: the relay ended") from None
        peer = met(told, node)
        plain.settimeout(None)
        return plain, peer
    except BaseException:
        plain.close()
        raise


def met(told: bytes | bytearray, node: int | None) -> Peer:
    """Who is there, by what was told of the handshake; ``node``: who should be.  Waits for a certificate that is not known yet.

    Raises as :func:`dial`.
    """
    fp = _fingerprint(told)
    deadline = time.monotonic() + timeouts.STRANGER()
    while (peer := known().who(fp)) is None or node not in (None, peer.id):
        if time.monotonic() > deadline:
            raise _wrong(peer, fp, node)
        time.sleep(_LOOK)
    return peer


def tcp(addr: str) -> socket.socket:
    """A socket for connections to this address."""
    return socket.socket(_family(addr), socket.SOCK_STREAM | socket.SOCK_CLOEXEC)


def _family(addr: str) -> int:
    return socket.AF_INET6 if ":" in addr else socket.AF_INET
