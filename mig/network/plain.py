"""Plain connections, which are most of a server's: established, with nothing unread or unsent, and one descriptor of one process.

CRIU takes 0.1 ms for each connection, one after the other.  So its shim hides these from it (``mig/criu/shim.c``).  They are read here, and
made anew in the next cell (:mod:`mig.cell.restore.connections`), both while CRIU dumps the rest.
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
"""Fewer than these are left to CRIU."""
_MOST_WATCHES = 4
_TCP, _SOCKET = socket.IPPROTO_TCP, socket.SOL_SOCKET
_QUEUE, _SEQUENCE, _AGREED, _TIMESTAMP, _WINDOW = 20, 21, 22, 24, 29
_RECEIVED, _SENT = 1, 2
_SNDBUFFORCE, _RCVBUFFORCE, _MEMINFO, _BINDTOIFINDEX, _BUF_LOCK = 32, 33, 55, 62, 72
_HAS_TIMESTAMPS, _HAS_SACK, _HAS_SCALE, _MICROSECONDS = 1, 2, 4, 64
_MSS, _SCALE, _SACK, _TIMESTAMPS = 2, 3, 4, 8
"""As TCP numbers its options."""
_MEMORY = struct.Struct("=II4xI4xIII")
"""SO_MEMINFO: unread and its limit, the limit of what is unsent and that, filters and keys, packets that wait."""
_INFO = struct.Struct("=B4xBB45xI")
"""TCP_INFO: state, options, scales of the windows, milliseconds since data came."""
_OWED_MS = 250
"""For so long after data came the original may have owed, or sent in vain, the answer to it."""
_NEWS = select.POLLIN | select.POLLPRI | select.POLLRDHUP
_WATCH = re.compile(rb"^tfd: *(\d+) events: *([0-9a-f]+) data: *([0-9a-f]+) .*ino:([0-9a-f]+) sdev:([0-9a-f]+)", re.M)
_FLAGS = re.compile(rb"flags:\s*([0-7]+)")

Watch = tuple[int, int, int]
"""By an epoll descriptor of the same process: its number, the events, and the program's own word."""


class Saved(NamedTuple):
    """One connection.  It travels as a list, in this order."""

    pid: int
    """As the guest numbers it."""
    fd: int
    flags: int
    """As of open(2), with ``O_CLOEXEC``."""
    watches: list[Watch]
    local: tuple[str, int]
    remote: tuple[str, int]
    received: bytes
    """The number of the next byte, as the kernel tells it."""
    sent: bytes
    agreed: bytes
    """With the other end, at the beginning: as ``TCP_REPAIR_OPTIONS`` takes it."""
    clock: bytes
    """Of its time stamps; empty: it has none."""
    window: bytes
    buffers: tuple[int, int, int]
    """Bytes for sending and receiving, and which of the two the program has set."""
    options: list[Option]
    owes: bool
    """Whether the other end may wait for an acknowledgement."""


class NotPlain(OSError):
    """Something has reached a connection after it was chosen."""


def choose(its: Mapping[int, Inet], targets: procfs.Targets) -> dict[int, list[Watch]]:
    """The plain ones among the sockets of a tree that stands still, and who watches each; all by inode."""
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
            if (pid, fd) != (able[ino].pid, able[ino].fd) or len(chosen[ino]) > _MOST_WATCHES:
                del chosen[ino]
    return chosen if len(chosen) >= FEW else {}


def device(its: Mapping[int, Inet]) -> int:
    """Of all sockets, as ``stat`` tells it."""
    return os.fstat(next(iter(its.values())).sock.fileno()).st_dev


def _ordinary(s: Inet) -> bool:
    """Whether there is nothing to it but what :class:`Saved` tells."""
    get, fd = s.sock.getsockopt, s.sock.fileno()
    unread, _, _, unsent, filters, waiting = _MEMORY.unpack(get(_SOCKET, _MEMINFO, _MEMORY.size))
    return not (
        unread or unsent or filters or waiting or get(_SOCKET, socket.SO_MARK) or get(_SOCKET, _BINDTOIFINDEX)
        or get(_SOCKET, socket.SO_PRIORITY) > options.MOST_PRIORITY or fcntl.fcntl(fd, fcntl.F_GETOWN) or fcntl.fcntl(fd, fcntl.F_GETSIG)
    )  # fmt: skip


def _watches(targets: procfs.Targets, of_sockets: int) -> Iterator[tuple[int, int, int, Watch]]:
    """Process, number under which a socket is watched there, its inode, and how."""
    wanted = b"%x" % (os.major(of_sockets) << 20 | os.minor(of_sockets))
    for pid, its in targets.items():
        for epoll in [fd for fd, to in its.items() if to == epolls.EVENTPOLL]:
            for fd, events, data, ino, dev in _WATCH.findall(procfs.read(f"/proc/{pid}/fdinfo/{epoll}")):
                if dev == wanted:
                    yield pid, int(fd), int(ino, 16), (epoll, int(events, 16), int(data, 16))


def save(chosen: Iterable[tuple[Inet, list[Watch]]]) -> Iterator[Saved]:
    """Each of them; they stay as they are.  Nobody may thaw their process while one is read.  Raises :class:`NotPlain`, ``OSError``."""
    unusual, numbers = options.Unusual(options.ALL), dict[int, int]()
    for s, watches in chosen:
        if s.pid not in numbers:
            numbers[s.pid] = procfs.inner(s.pid)
        sock, get = s.sock, s.sock.getsockopt
        received, sent, mss, window = _hidden(sock)
        # after the numbers: a byte that they count must not be left behind
        unread, receiving, sending, unsent, _, waiting = _MEMORY.unpack(get(_SOCKET, _MEMINFO, _MEMORY.size))
        state, has, scales, since = _INFO.unpack(get(_TCP, socket.TCP_INFO, _INFO.size))
        if unread or unsent or waiting or state != ESTABLISHED:
            raise NotPlain(f"something has reached its connection with {s.remote[0]} in the last moment")
        (flags,) = _FLAGS.findall(procfs.read(f"/proc/{s.pid}/fdinfo/{s.fd}"))
        yield Saved(
            numbers[s.pid], s.fd, int(flags, 8), watches, sock.getsockname()[:2], sock.getpeername()[:2], received, sent,
            _agreed(has, scales, mss), _clock(sock, has), window, (sending, receiving, get(_SOCKET, _BUF_LOCK)), unusual.of(s),
            since < _OWED_MS or window[-4:] != received,
        )  # fmt: skip


def _hidden(sock: socket.socket) -> tuple[bytes, bytes, int, bytes]:
    """What the kernel tells only of a connection that is being repaired."""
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
    """From Linux 6.7 on the lowest bit says whether it counts microseconds.  Rounded up: what is older than the last is dropped."""
    if not has & _HAS_TIMESTAMPS:
        return b""
    return struct.pack("=I", (sock.getsockopt(_TCP, _TIMESTAMP) + 2) & 0xFFFFFFFE | bool(has & _MICROSECONDS))


def make(c: Saved) -> socket.socket:
    """The connection anew, in our network.  Others can be bound to its port until :func:`finish`.  Raises ``OSError``."""
    with contextlib.ExitStack() as unless:
        sock = unless.enter_context(socket.socket(socket.AF_INET6 if ":" in c.local[0] else socket.AF_INET))
        put = sock.setsockopt
        put(_TCP, REPAIR, 1)
        for queue, number in ((_RECEIVED, c.received), (_SENT, c.sent)):
            put(_TCP, _QUEUE, queue)
            put(_TCP, _SEQUENCE, number)
        options.put(sock, [o for o in c.options if o[:2] == options.V6ONLY], options.ALL)  # not once it has a port
        sock.bind(tuple(c.local))
        sock.connect(tuple(c.remote))  # says nothing
        put(_TCP, _AGREED, c.agreed)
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
    """All sockets of the guest have their ports."""
    if not any((level, name) == (_SOCKET, socket.SO_REUSEADDR) for level, name, _ in c.options):
        sock.setsockopt(_SOCKET, socket.SO_REUSEADDR, 0)
