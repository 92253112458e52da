"""A fast path for saving and restoring *plain* TCP connections: established, with empty queues and a single descriptor.

Most of a server's connections are plain, and CRIU needs 0.1 ms for each, serially. So its shim hides them from it (``mig/criu/shim.c``).
They are saved here and recreated in the next cell (:mod:`mig.cell.restore.connections`), both while CRIU dumps the rest.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import select
import socket
import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from mig.kernel import epolls, procfs
from mig.network import options
from mig.network.options import Option
from mig.network.sockets import ESTABLISHED, REPAIR, REPAIR_OFF, Inet

FEW = 8
"""If there are fewer plain connections than this, they are left to CRIU."""
_MOST_WATCHES = 4
_TCP, _SOCKET = socket.IPPROTO_TCP, socket.SOL_SOCKET
_QUEUE, _SEQUENCE, _AGREED, _TIMESTAMP, _WINDOW, _ULP = 20, 21, 22, 24, 29, 31
_RECEIVED, _SENT = 1, 2
_SNDBUFFORCE, _RCVBUFFORCE, _MEMINFO, _BINDTOIFINDEX, _BUF_LOCK = 32, 33, 55, 62, 72
_HAS_TIMESTAMPS, _HAS_SACK, _HAS_SCALE, _MICROSECONDS = 1, 2, 4, 64
_MSS, _SCALE, _SACK, _TIMESTAMPS = 2, 3, 4, 8
"""The TCP option kinds."""
_UNSCALED = struct.pack("=II", _SCALE, 0)
"""Undoes the window scale that connect(2) chooses, for a peer that has agreed to none."""
_MEMORY = struct.Struct("=II4xI4xIII")
"""The fields of SO_MEMINFO: receive queue and its limit, send limit and queue, option memory, backlog."""
_INFO = struct.Struct("=B4xBB45xI")
"""The fields of TCP_INFO: state, options, window scales, milliseconds since data was received."""
_OWED_MS = 250
"""Milliseconds after receiving data during which the original socket's acknowledgment may still be pending or have been dropped."""
_NEWS = select.POLLIN | select.POLLPRI | select.POLLRDHUP
_WATCH = re.compile(rb"^tfd: *(\d+) events: *([0-9a-f]+) data: *([0-9a-f]+) .*ino:([0-9a-f]+) sdev:([0-9a-f]+)", re.M)
_FLAGS = re.compile(rb"flags:\s*([0-7]+)")

Watch = tuple[int, int, int]
"""A socket's registration in an epoll instance of the same process: the epoll descriptor, the events and the user data."""


class Saved(NamedTuple):
    """The saved state of one plain connection. It is sent as a list, in this order."""

    pid: int
    """The owning process's PID in the guest's namespace."""
    fd: int
    flags: int
    """The open(2) flags, including ``O_CLOEXEC``."""
    watches: list[Watch]
    local: tuple[str, int]
    remote: tuple[str, int]
    received: bytes
    """The sequence number of the next byte to receive, in the kernel's format."""
    sent: bytes
    agreed: bytes
    """The options negotiated in the handshake, in the format of ``TCP_REPAIR_OPTIONS``."""
    clock: bytes
    """The connection's TCP timestamp clock; empty if it uses no timestamps."""
    window: bytes
    buffers: tuple[int, int, int]
    """The send and receive buffer sizes, and ``SO_BUF_LOCK``, which says which of them the program has set."""
    options: list[Option]
    owes: bool
    """Whether the other end may wait for an acknowledgement."""


class NotPlain(OSError):
    """A connection received data or changed state after it was selected as plain."""


def choose(its: Mapping[int, Inet], targets: procfs.Targets) -> dict[int, list[Watch]]:
    """Select the plain connections among a frozen tree's sockets; return the epoll registrations of each, by inode."""
    if len(its) < FEW:
        return {}
    holders = Counter([to for of_one in targets.values() for to in of_one.values()])
    able = {ino: s for ino, s in its.items() if s.state == ESTABLISHED and holders[f"socket:[{ino}]"] == 1 and _ordinary(s)}
    poll = select.poll()
    for s in able.values():
        poll.register(s.sock, _NEWS)
    news = {fd for fd, _ in poll.poll(0)}
    chosen: dict[int, list[Watch]] = {ino: [] for ino, s in able.items() if s.sock.fileno() not in news}
    for pid, fd, ino, watch in _watches(targets, device(its)) if chosen else ():
        if ino in chosen:
            chosen[ino].append(watch)
            if (pid, fd) != (able[ino].pid, able[ino].fd) or len(chosen[ino]) > _MOST_WATCHES or epolls.has_fired(watch[1]):
                del chosen[ino]
    return chosen if len(chosen) >= FEW else {}


def device(its: Mapping[int, Inet]) -> int:
    """Return the device number of sockfs, as ``stat`` reports it."""
    return os.fstat(next(iter(its.values())).sock.fileno()).st_dev


def _ordinary(s: Inet) -> bool:
    """Return whether :class:`Saved` captures the socket's whole state."""
    get, fd = s.sock.getsockopt, s.sock.fileno()
    unread, _, _, unsent, filters, waiting = _MEMORY.unpack(get(_SOCKET, _MEMINFO, _MEMORY.size))
    return not (
        unread or unsent or filters or waiting or get(_SOCKET, socket.SO_MARK) or get(_SOCKET, _BINDTOIFINDEX)
        or get(_SOCKET, socket.SO_PRIORITY) > options.MOST_PRIORITY or fcntl.fcntl(fd, fcntl.F_GETOWN) or fcntl.fcntl(fd, fcntl.F_GETSIG)
    )  # fmt: skip


def _watches(targets: procfs.Targets, of_sockets: int) -> Iterator[tuple[int, int, int, Watch]]:
    """Yield PID, descriptor, inode and registration of each socket in an epoll instance."""
    wanted = b"%x" % (os.major(of_sockets) << 20 | os.minor(of_sockets))
    for pid, its in targets.items():
        for epoll in [fd for fd, to in its.items() if to == epolls.EVENTPOLL]:
            for fd, events, data, ino, dev in _WATCH.findall(procfs.read(f"/proc/{pid}/fdinfo/{epoll}")):
                if dev == wanted:
                    yield pid, int(fd), int(ino, 16), (epoll, int(events, 16), int(data, 16))


def save(chosen: Iterable[tuple[Inet, list[Watch]]]) -> Iterator[Saved]:
    """Yield the state of each chosen connection, leaving it unchanged. Raises :class:`NotPlain` or ``OSError``.

    The owning process must stay frozen meanwhile.
    """
    unusual, numbers = options.ChangedOptions(options.ALL), dict[int, int]()
    for s, watches in chosen:
        if s.pid not in numbers:
            numbers[s.pid] = procfs.inner(s.pid)
        sock, get = s.sock, s.sock.getsockopt
        if get(_TCP, _ULP, 16):
            raise NotPlain(f"its connection with {s.remote[0]} has begun to use kernel TLS or another upper layer protocol")
        received, sent, mss, window = _hidden(sock)
        # Checked after the sequence numbers were read, so that no byte that they count is left behind.
        unread, receiving, sending, unsent, _, waiting = _MEMORY.unpack(get(_SOCKET, _MEMINFO, _MEMORY.size))
        state, has, scales, since = _INFO.unpack(get(_TCP, socket.TCP_INFO, _INFO.size))
        if unread or unsent or waiting or state != ESTABLISHED:
            raise NotPlain(f"data has arrived on its connection with {s.remote[0]} during the freeze")
        (flags,) = _FLAGS.findall(procfs.read(f"/proc/{s.pid}/fdinfo/{s.fd}"))
        yield Saved(
            numbers[s.pid], s.fd, int(flags, 8), watches, sock.getsockname()[:2], sock.getpeername()[:2], received, sent,
            _agreed(has, scales, mss), _clock(sock, has), window, (sending, receiving, get(_SOCKET, _BUF_LOCK)), unusual.of(s),
            since < _OWED_MS or window[-4:] != received,
        )  # fmt: skip


def _hidden(sock: socket.socket) -> tuple[bytes, bytes, int, bytes]:
    """Return the state that is readable only in TCP repair mode: both sequence numbers, the MSS and the window."""
    get, put = sock.getsockopt, sock.setsockopt
    reuse = get(_SOCKET, socket.SO_REUSEADDR)
    put(_TCP, REPAIR, 1)
    try:
        put(_TCP, _QUEUE, _SENT)
        sent = get(_TCP, _SEQUENCE, 4)
        put(_TCP, _QUEUE, _RECEIVED)
        return get(_TCP, _SEQUENCE, 4), sent, get(_TCP, socket.TCP_MAXSEG), get(_TCP, _WINDOW, 20)
    finally:
        put(_TCP, REPAIR, REPAIR_OFF)
        put(_SOCKET, socket.SO_REUSEADDR, reuse)


def _agreed(has: int, scales: int, mss: int) -> bytes:
    words = [_MSS, mss]
    if has & _HAS_SACK:
        words += _SACK, 0
    if has & _HAS_SCALE:
        words += _SCALE, scales & 15 | scales >> 4 << 16
    if has & _HAS_TIMESTAMPS:
        words += _TIMESTAMPS, 0
    return struct.pack(f"={len(words)}I", *words)


def _clock(sock: socket.socket, has: int) -> bytes:
    """Return the timestamp clock, rounded up because the peer drops older timestamps. Since Linux 6.7, bit 0 means microseconds."""
    if not has & _HAS_TIMESTAMPS:
        return b""
    return struct.pack("=I", (sock.getsockopt(_TCP, _TIMESTAMP) + 2) & 0xFFFFFFFE | bool(has & _MICROSECONDS))


def make(c: Saved) -> socket.socket:
    """Recreate a connection in the current network namespace. Its port stays shareable until :func:`finish`. Raises ``OSError``."""
    with contextlib.ExitStack() as unless:
        sock = unless.enter_context(socket.socket(socket.AF_INET6 if ":" in c.local[0] else socket.AF_INET))
        put = sock.setsockopt
        put(_TCP, REPAIR, 1)
        for queue, number in ((_RECEIVED, c.received), (_SENT, c.sent)):
            put(_TCP, _QUEUE, queue)
            put(_TCP, _SEQUENCE, number)
        options.clear_v6only(sock)
        options.put(sock, [o for o in c.options if o[:2] == options.V6ONLY], options.ALL)  # not once it has a port
        sock.bind(tuple(c.local))
        sock.connect(tuple(c.remote))  # sends no packet in repair mode
        put(_TCP, _AGREED, _UNSCALED + c.agreed)
        if c.clock:
            put(_TCP, _TIMESTAMP, c.clock)
        put(_TCP, _WINDOW, c.window)
        sending, receiving, set_by_program = c.buffers
        put(_SOCKET, _SNDBUFFORCE, sending // 2)  # the kernel doubles it
        put(_SOCKET, _RCVBUFFORCE, receiving // 2)
        put(_SOCKET, _BUF_LOCK, set_by_program)
        options.put(sock, c.options, options.ALL)
        fcntl.fcntl(sock, fcntl.F_SETFL, c.flags)
        put(_TCP, REPAIR, 0 if c.owes else REPAIR_OFF)  # 0: with a packet, which acknowledges all
        put(_SOCKET, socket.SO_REUSEADDR, 1)
        unless.pop_all()
    return sock


def finish(sock: socket.socket, c: Saved) -> None:
    """Clear the temporary SO_REUSEADDR of a recreated connection, once all the guest's sockets are bound."""
    if not any((level, name) == (_SOCKET, socket.SO_REUSEADDR) for level, name, _ in c.options):
        sock.setsockopt(_SOCKET, socket.SO_REUSEADDR, 0)
