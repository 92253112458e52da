"""This process's relay (``mig/relay/relay.c``): its start and end, and the commands on its control socket (``commands.c``)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import struct
import subprocess
import threading

from mig import paths, timeouts
from mig.kernel import portable
from mig.kernel.ready import readable
from mig.records import record
from mig.trust import store
from mig.trust.verdicts import FailedSend, Verdicts

CLIENT, LASTING, SERVER, _FUSE, _END, _ADDRESS = b"C", b"L", b"S", b"F", b"X", b"A"
_TUN, _QUEUE, _PAUSE, _RESUME, _COUNT = b"T", b"N", b"P", b"R", b"Q"
_BARRIER, _HOLD, _FILE_SERVER, _WATCHDOG = b"B", b"H", b"D", b"W"
_WRITE_BEHIND, _WRITTEN, _OFFLOAD, _OUTPUT_ORDER = b"O", b"E", b"I", b"G"
_IGNORE_RELEASES, _RELEASED, _LOCAL_COPIES = b"U", b"K", b"Y"
_SIGNAL_ORDER, _REPLIES, _IGNORE_BARRIERS = b"V", b"J", b"Z"
_PID_BARRIER, _OUTPUT = b"M", b"m"
_ORDER = struct.Struct("=Qc7x")
"""A command to the relay: the connection's number (the inode of our end), and the operation."""
_PACKETS = struct.Struct("=QcBHHxx")
"""A command to tunnel packets. It adds whether to start paused, the netfilter queue's number, and the MTU of the cell's interface."""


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
_barrier: socket.socket | None = None
"""The socket of :func:`set_barrier`, kept for a relay that replaces a killed one."""
_borrowed: socket.socket | None = None
"""The control socket of :func:`borrow`."""
_lock = threading.Lock()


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
    """Return the descriptors with which this process controls its relay."""
    found = {_barrier.fileno()} if _barrier is not None else set()
    if _relay is not None:
        found |= {_relay.control.fileno(), *([_relay.verdicts.fd] if _relay.verdicts is not None else [])}
    return found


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
            _relay.control.send(_ORDER.pack(number_of(ours), _HOLD))


def order_signals(tickets: int, deputies: int) -> None:
    """Make our relay hold input when the epoll set ``deputies`` has an event (:mod:`mig.agent.signal_barrier`). Raises ``OSError``."""
    with _lock:
        socket.send_fds(_running().control, [_ORDER.pack(0, _SIGNAL_ORDER)], [tickets, deputies])  # atomic: a packet


def mark_replies(ours: socket.socket) -> None:
    """Tell the agent's relay that this file server answers requests on ``ours``, so that the replies wait for earlier signals."""
    if _borrowed is not None:
        with contextlib.suppress(ConnectionError):  # it has died
            _borrowed.send(_ORDER.pack(number_of(ours), _REPLIES))  # atomic: a packet


def hand_over(conn: socket.socket, role: bytes) -> socket.socket:
    """Pass a TCP connection to the relay, close ``conn``, and return our end of the plaintext socket."""
    ours, theirs = socket.socketpair()
    order = _ORDER.pack(number_of(ours), role)
    try:
        with _lock, conn, theirs:
            if _borrowed is not None and role == SERVER:
                with contextlib.suppress(ConnectionError):  # it has died
                    lent = _ORDER.pack(number_of(ours), _FILE_SERVER)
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


def number_of(ours: socket.socket) -> int:
    """Return the number by which the relay knows the connection behind ``ours``."""
    return os.fstat(ours.fileno()).st_ino


def carry_fuse(ours: socket.socket, device: int, down: int, generations: int) -> int:
    """Make the relay copy FUSE messages between ``device`` and the connection behind ``ours``; return the connection's number.

    No data may be in flight. The eventfd ``down`` is signaled when the forwarding ends: on unmount, disconnection, :func:`end` or our
    exit. ``generations``: see :func:`mig.homefs.client.pump.generations`. The caller may close all descriptors. Blocks briefly. Raises
    ``OSError`` if the connection has ended.
    """
    return _carry(ours, _ORDER.pack(number_of(ours), _FUSE), [device, down, generations])


def abort_on_death(abort: int) -> None:
    """Make the relay write to ``abort``, that file of a mount in fusectl, when this process dies (``watchdog.c``). Raises ``OSError``."""
    with contextlib.ExitStack() as stack, _lock:
        stack.callback(os.close, owner := portable.pidfd_open(os.getpid()))
        stack.callback(os.close, stat := os.open("/proc/self/stat", os.O_RDONLY | os.O_CLOEXEC))
        socket.send_fds(_running().control, [_ORDER.pack(0, _WATCHDOG)], [owner, stat, abort])


def start_write_behind() -> None:
    """Enable write-behind (``behind.c``) for our relay's mount, before its first lock. All output of its users must pass that relay."""
    with _lock:
        _running().control.send(_ORDER.pack(0, _WRITE_BEHIND))


def use_local_copies(trees: list[int]) -> None:
    """Let our relay read from these detached mounts (:mod:`mig.homefs.client.local_copies`). The caller may close them."""
    with _lock:
        socket.send_fds(_running().control, [_ORDER.pack(0, _LOCAL_COPIES)], trees)  # atomic: a packet


def order_output(tickets: int, pipes: int, dirty: int, *, is_root: bool) -> None:
    """Make our relay hold changes to files while ``pipes`` or ``dirty`` is readable (:mod:`mig.cell.resources.output_order`)."""
    with _lock:
        socket.send_fds(_running().control, [_ORDER.pack(os.getpid() if is_root else 0, _OUTPUT_ORDER)], [tickets, pipes, dirty])


def search_pids(tickets: int, namespace: int, ranges: int, syncs: int | None) -> None:
    """Make our relay hold output that names a young child or follows a sync (:mod:`mig.cell.children.pid_barrier`). Raises ``OSError``."""
    fds = [tickets, namespace, ranges] if syncs is None else [tickets, namespace, ranges, syncs]
    with _lock:
        socket.send_fds(_running().control, [_ORDER.pack(0, _PID_BARRIER)], fds)  # atomic: a packet


def mark_output(ours: socket.socket) -> None:
    """Make :func:`search_pids` apply to the connection ``ours``."""
    with _lock, contextlib.suppress(ConnectionError):  # the connection has ended with the relay
        if _relay is not None:
            _relay.control.send(_ORDER.pack(number_of(ours), _OUTPUT))  # atomic: a packet


async def written() -> None:
    """Wait until home has executed the writes that our relay has acknowledged, or until the mount or the relay has ended."""
    await _wait(_WRITTEN)


def ignore_releases(ours: socket.socket, *first_lock: int) -> None:
    """Exempt the connection ``ours`` from ``release_order.c``. The relay keeps the descriptor ``first_lock`` until its mount has a lock."""
    with _lock, contextlib.suppress(ConnectionError):  # the connection has ended with the relay
        if _relay is not None:
            socket.send_fds(_relay.control, [_ORDER.pack(number_of(ours), _IGNORE_RELEASES)], first_lock)  # atomic: a packet


def ignore_barriers(ours: socket.socket) -> None:
    """Let the data on the connection ``ours`` overtake the guest's writes and closes."""
    with _lock, contextlib.suppress(ConnectionError):  # the connection has ended with the relay
        if _relay is not None:
            _relay.control.send(_ORDER.pack(number_of(ours), _IGNORE_BARRIERS))  # atomic: a packet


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
            socket.send_fds(_relay.control, [_ORDER.pack(number_of(ours), _OFFLOAD) + terms], [report, ours.fileno(), pipe])


def _carry(ours: socket.socket, order: bytes, fds: list[int]) -> int:
    number = number_of(ours)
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
    return _carry(ours, struct.pack("=QcB6s", number_of(ours), _TUN, 1, mac), [device])


def carry_queue(ours: socket.socket, queue: int, number: int, raw: list[int], mtu: int) -> int:
    """Make the relay tunnel the packets of netfilter queue ``number`` to a cell; return the connection's number.

    The tunnel starts paused; see :func:`pause`. The cell's packets leave through the ``raw`` sockets: one for IPv4, one for IPv6, and
    optionally a third (:mod:`mig.network.large_segments`). ``mtu`` is that of the cell's interface. Otherwise as :func:`carry_fuse`.
    """
    with _lock:
        relay = _running()
        relay.verdicts = relay.verdicts or Verdicts(relay.control)
    return _carry(ours, _PACKETS.pack(number_of(ours), _QUEUE, 1, number, mtu), [queue, *raw])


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


def set_address(number: int, sockaddr: bytes) -> None:
    """Give the relay the new address of a resumable connection's server."""
    with _lock, contextlib.suppress(OSError):
        if _relay is not None and _relay.alive():
            _relay.control.send(_ORDER.pack(number, _ADDRESS) + sockaddr)
