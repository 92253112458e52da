"""Encrypted connections between nodes: TLS 1.3 with both certificates pinned. Every TCP connection of the pool is made or accepted here.

Callers get a plain unix socket. Behind it, a relay process (``relay.c``, one for each process that has connections) speaks TLS with the
other node. Like a bare TCP connection, it can thus be used with any I/O call, be passed to another process and outlive its first owner.
For home's files, the relay itself copies between /dev/fuse and the network (:func:`carry_fuse`). Measured with both ends on two cores:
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
import errno
import os
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Collection

from mig import paths, timeouts, wire
from mig.kernel.ready import readable
from mig.records import record
from mig.trust import spares, store
from mig.trust.addresses import Addresses
from mig.trust.store import Peer
from mig.trust.verdicts import FailedSend, Verdicts

_DIGEST, _TEXT = 32, 127
HEADER = 1 + _DIGEST + _TEXT
"""The size in bytes of the relay's handshake report."""
_CLIENT, _LASTING, _SERVER, _FUSE, _END, _ADDRESS = b"C", b"L", b"S", b"F", b"X", b"A"
_TUN, _QUEUE, _PAUSE, _RESUME, _COUNT = b"T", b"N", b"P", b"R", b"Q"
_BARRIER, _HOLD, _FILE_SERVER, _WATCHDOG = b"B", b"H", b"D", b"W"
_WRITE_BEHIND, _WRITTEN, _OFFLOAD, _OUTPUT_ORDER = b"O", b"E", b"I", b"G"
_IGNORE_RELEASES, _RELEASED = b"U", b"K"
_PROVED, _RESUMED, _SILENT, _HUNG_UP = 1, 2, 3, 4
_ORDER = struct.Struct("=Qc7x")
"""A command to the relay: the connection's number (the inode of our end), and the operation."""
_PACKETS = struct.Struct("=QcBHHxx")
"""A command to tunnel packets. It adds whether to start paused, the netfilter queue's number, and the MTU of the cell's interface."""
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


@record()
class _Relay:
    """This process's running relay."""

    process: subprocess.Popen[bytes]
    control: socket.socket
    verdicts: Verdicts | None = None
    """The thread that issues packet verdicts; started with the relay's first netfilter queue."""

    def alive(self) -> bool:
        return self.process.poll() is None

    def close(self) -> None:
        if self.verdicts is not None:
            self.control.shutdown(socket.SHUT_RDWR)  # their thread has a duplicate
        self.control.close()


_relay: _Relay | None = None
_ending: list[subprocess.Popen[bytes]] = []
"""Relays that were released and have not exited yet, to be reaped later."""
_lasting: dict[int, _Lasting] = {}
_barrier: socket.socket | None = None
"""The socket of :func:`set_barrier`, kept for a relay that replaces a killed one."""
_borrowed: socket.socket | None = None
"""The control socket of :func:`borrow`."""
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


def lend() -> int | None:
    """Return the descriptor with which a file server can :func:`borrow` our relay, or None if none runs. Do not close it."""
    with _lock:
        return _relay.control.fileno() if _relay is not None and _relay.alive() else None


def borrow(control: socket.socket) -> None:
    """Have the agent's relay serve the connections that this file server accepts. If that relay dies, we start our own."""
    global _borrowed
    _borrowed = control


def stop() -> None:
    """Release the relay. It exits when its last connection closes, or at once if it has none."""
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


def descriptors() -> set[int]:
    """Return the descriptors with which this process controls its relay, and those of its spares."""
    found = spares.descriptors() | ({_barrier.fileno()} if _barrier is not None else set())
    if _relay is not None:
        found |= {_relay.control.fileno(), *([_relay.verdicts.fd] if _relay.verdicts is not None else [])}
    return found


def retain(numbers: Collection[int]) -> None:
    """Forget the resumable connections of a guest that has ended: all but ``numbers``."""
    for number in _lasting.keys() - set(numbers):
        del _lasting[number]


def _forget() -> None:
    """Forget the parent's relay in a forked child, without closing its socket: that descriptor number may have been reused."""
    global _relay, _barrier, _lock
    _lock = threading.Lock()
    if _barrier is not None:
        _barrier.detach()
        _barrier = None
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
        _send_barrier(_relay)
    return _relay


def _send_barrier(relay: _Relay) -> None:
    if _barrier is not None:
        socket.send_fds(relay.control, [_ORDER.pack(0, _BARRIER)], [_barrier.fileno()])  # atomic: a packet


def set_barrier(server: socket.socket | None) -> None:
    """Make data for accepted connections pass the input barrier of a file server (:mod:`mig.homefs.coherence.barrier`).

    Takes ownership of ``server``. None only closes the previous socket; the relay notices by itself when a server exits.
    """
    global _barrier
    with _lock:
        if _barrier is not None:
            _barrier.close()
        _barrier = server
        if _relay is not None:
            with contextlib.suppress(ConnectionError):  # the next relay gets it
                _send_barrier(_relay)


def hold_next(ours: socket.socket) -> None:
    """Make the next data on the connection ``ours`` pass the input barrier. From the first call on, its other data is exempt."""
    with _lock, contextlib.suppress(ConnectionError):  # the connection has ended with the relay
        if _relay is not None:
            _relay.control.send(_ORDER.pack(_number(ours), _HOLD))


def _hand_over(conn: socket.socket, role: bytes) -> socket.socket:
    """Pass a TCP connection to the relay, close ``conn``, and return our end of the plaintext socket."""
    ours, theirs = socket.socketpair()
    order = _ORDER.pack(_number(ours), role)
    try:
        with _lock, conn, theirs:
            if _borrowed is not None and role == _SERVER:
                with contextlib.suppress(ConnectionError):  # it has died
                    lent = _ORDER.pack(_number(ours), _FILE_SERVER)
                    socket.send_fds(_borrowed, [lent], [conn.fileno(), theirs.fileno()])  # atomic: a packet
                    return ours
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


def carry_fuse(ours: socket.socket, device: int, down: int, generations: int) -> int:
    """Make the relay copy FUSE messages between ``device`` and the connection behind ``ours``; return the connection's number.

    No data may be in flight. The eventfd ``down`` is signaled when the forwarding ends: on unmount, disconnection, :func:`end` or our
    exit. ``generations``: see :func:`mig.homefs.client.pump.generations`. The caller may close all descriptors. Blocks briefly. Raises
    ``OSError`` if the connection has ended.
    """
    return _carry(ours, _ORDER.pack(_number(ours), _FUSE), [device, down, generations])


def abort_on_death(abort: int) -> None:
    """Make the relay write to ``abort``, that file of a mount in fusectl, when this process dies (``watchdog.c``). Raises ``OSError``."""
    with contextlib.ExitStack() as stack, _lock:
        stack.callback(os.close, owner := os.pidfd_open(os.getpid()))
        stack.callback(os.close, stat := os.open("/proc/self/stat", os.O_RDONLY | os.O_CLOEXEC))
        socket.send_fds(_running().control, [_ORDER.pack(0, _WATCHDOG)], [owner, stat, abort])


def start_write_behind() -> None:
    """Enable write-behind (``behind.c``) for our relay's mount, before its first lock. All output of its users must pass that relay."""
    with _lock:
        _running().control.send(_ORDER.pack(0, _WRITE_BEHIND))


def order_output(tickets: int, pipes: int, dirty: int, *, is_root: bool) -> None:
    """Make our relay hold changes to files while ``pipes`` or ``dirty`` is readable (:mod:`mig.cell.resources.output_order`)."""
    with _lock:
        socket.send_fds(_running().control, [_ORDER.pack(os.getpid() if is_root else 0, _OUTPUT_ORDER)], [tickets, pipes, dirty])


async def written() -> None:
    """Wait until home has executed the writes that our relay has acknowledged, or until the mount or the relay has ended."""
    await _wait(_WRITTEN)


def ignore_releases(ours: socket.socket, *first_lock: int) -> None:
    """Exempt the connection ``ours`` from ``release_order.c``. The relay keeps the descriptor ``first_lock`` until its mount has a lock."""
    with _lock, contextlib.suppress(ConnectionError):  # the connection has ended with the relay
        if _relay is not None:
            socket.send_fds(_relay.control, [_ORDER.pack(_number(ours), _IGNORE_RELEASES)], first_lock)  # atomic: a packet


async def released() -> None:
    """Wait until a message to home would find the locks of the guest's closed files free, or until the mount or the relay has ended."""
    await _wait(_RELEASED)


async def _wait(command: bytes) -> None:
    ours, theirs = socket.socketpair()
    with ours:
        with _lock, theirs, contextlib.suppress(ConnectionError):
            if _relay is not None:
                socket.send_fds(_relay.control, [_ORDER.pack(0, command)], [theirs.fileno()])  # atomic: a packet
        ours.setblocking(False)
        await asyncio.get_running_loop().sock_recv(ours, 1)


def offload(ours: socket.socket, terms: bytes, report: int, pipe: int) -> None:
    """Ask the relay to copy between ``pipe`` and the connection ``ours`` (:mod:`mig.channels.offload`). Raises ``OSError``."""
    with _lock:
        if _relay is not None:
            socket.send_fds(_relay.control, [_ORDER.pack(_number(ours), _OFFLOAD) + terms], [report, ours.fileno(), pipe])


def _carry(ours: socket.socket, order: bytes, fds: list[int]) -> int:
    number = _number(ours)
    with _lock:
        socket.send_fds(_running().control, [order], fds)
    # Keep our end open until the relay has closed its own: an EOF seen before the command would end the connection.
    ours.settimeout(timeouts.PROOF())
    if ours.recv(1):
        raise ConnectionError(errno.EPROTO, "the connection was not quiet")
    return number


def carry_tun(ours: socket.socket, device: int, mac: bytes) -> int:
    """Make the relay tunnel the packets of a cell's TUN device to its home (:func:`carry_queue`); return the connection's number.

    With ``mac`` it is a TAP device with that address. The tunnel starts paused; see :func:`pause`. Otherwise as :func:`carry_fuse`.
    """
    return _carry(ours, struct.pack("=QcB6s", _number(ours), _TUN, 1, mac), [device])


def carry_queue(ours: socket.socket, queue: int, number: int, raw: list[int], mtu: int) -> int:
    """Make the relay tunnel the packets of netfilter queue ``number`` to a cell; return the connection's number.

    The tunnel starts paused; see :func:`pause`. The cell's packets leave through the ``raw`` sockets: one for IPv4, one for IPv6, and
    optionally a third (:mod:`mig.network.large_segments`). ``mtu`` is that of the cell's interface. Otherwise as :func:`carry_fuse`.
    """
    with _lock:
        relay = _running()
        relay.verdicts = relay.verdicts or Verdicts(relay.control)
    return _carry(ours, _PACKETS.pack(_number(ours), _QUEUE, 1, number, mtu), [queue, *raw])


def change_queue(connection: int, queue: int, number: int, raw: list[int], mtu: int) -> None:
    """Switch the tunnel ``connection``, as returned by :func:`carry_queue`, to another netfilter queue. The tunnel is left paused."""
    with _lock:
        socket.send_fds(_running().control, [_PACKETS.pack(connection, _QUEUE, 1, number, mtu)], [queue, *raw])


def pause(number: int, on: bool) -> None:
    """Pause (``on``) or resume reading a tunnel's packets; a paused TUN device also receives nothing.

    Blocks for about 50 us, until the relay has complied and all forwarded packets have been dropped from the queue.
    """
    done = os.eventfd(0, os.EFD_CLOEXEC)
    try:
        with _lock:
            if _relay is None or not _relay.alive():
                return
            if verdicts := _relay.verdicts:
                verdicts.flush()  # room for the last report
            socket.send_fds(_relay.control, [_ORDER.pack(number, _PAUSE if on else _RESUME)], [done])
        if not readable(done, seconds=timeouts.PROOF()):
            raise TimeoutError("the relay does not answer")
        if verdicts:
            verdicts.flush()
    finally:
        os.close(done)


def carried(number: int) -> tuple[int, int] | None:
    """Return the bytes of packets that a tunnel has read for its other end, and those from there that it has passed on.

    None if it has ended. Blocks as :func:`pause` does.
    """
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours:
        with theirs, _lock:
            if _relay is None or not _relay.alive():
                return None
            socket.send_fds(_relay.control, [_ORDER.pack(number, _COUNT)], [theirs.fileno()])
        ours.settimeout(timeouts.PROOF())
        return struct.unpack("=QQ", counts) if (counts := ours.recv(16)) else None


def take_failed_sends() -> list[FailedSend]:
    """Return and forget the relay's reports of datagrams that it could not send."""
    if (relay := _relay) is None or (verdicts := relay.verdicts) is None:
        return []
    verdicts.flush()
    return [verdicts.failed_sends.popleft() for _ in range(len(verdicts.failed_sends))]


def end(number: int) -> None:
    """Close a connection that the relay carries itself, as after :func:`carry_fuse`; idempotent."""
    with _lock, contextlib.suppress(OSError):
        if _relay is not None and _relay.alive():
            _relay.control.send(_ORDER.pack(number, _END))


def follow() -> None:
    """Give the relay the current addresses of the servers of our resumable connections. Call this every few seconds."""
    for number, to in _lasting.items():
        addr = addresses().of(to.node)
        if addr and addr != to.addr:
            to.addr = addr
            with _lock, contextlib.suppress(OSError):
                if _relay is not None and _relay.alive():
                    _relay.control.send(_ORDER.pack(number, _ADDRESS) + _sockaddr(addr, to.port))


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
            plain, _ = await authenticate(_hand_over(s, _LASTING if lasting else _CLIENT), node)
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
                spares.add(spares.Server(node, addr, port, lasting), _hand_over(s, _LASTING if lasting else _CLIENT))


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
        _lasting[_number(plain)] = _Lasting(node, addr, port)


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
        return _hand_over(conn, _SERVER)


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
    plain, _ = _handshake_blocking(s, _LASTING if lasting else _CLIENT, node, timeout)
    if lasting:
        _note(plain, node, addr, port)
    return plain


def answer(conn: socket.socket, *, timeout: float | None = None, dead_after: float = 300) -> tuple[socket.socket, Peer]:
    """Authenticate an accepted TCP connection like :func:`accept`, but blocking."""
    try:
        wire.tune(conn, dead_after)
        return _handshake_blocking(conn, _SERVER, None, timeout)
    finally:
        conn.close()


def _handshake_blocking(conn: socket.socket, role: bytes, node: int | None, timeout: float | None) -> tuple[socket.socket, Peer]:
    plain = _hand_over(conn, role)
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
