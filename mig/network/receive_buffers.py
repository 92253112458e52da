"""Room in a guest's UDP receive buffers for the datagrams that pile up during a move, and then arrive all at once.

A buffer is enlarged only for a moment. Then it keeps its own size free on top of that *backlog*, until the program has caught up.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from mig import losses
from mig.kernel import libc, procfs
from mig.network import drops
from mig.network.datagrams import BUF_LOCK, RCVBUFFORCE
from mig.network.sockets import Inet, Memory
from mig.tasks import POLL_S, beat

_ROOM = 8 << 20
"""Bytes for the datagrams that nobody has counted: those that reach a frozen guest, or wait at a home of an older version."""
_GROWTH = 4
"""How much more a socket may be charged for a datagram than home's queue was."""
_LARGEST = 1 << 30
_ARRIVAL_S, _BYTES_PER_S = 1.0, 10e6
"""The time for the waiting datagrams to arrive, and the rate of the tunnel that lengthens it."""


@dataclass
class _Buffer:
    pid: int
    fd: int
    size: int
    """The program's own SO_RCVBUF, and ``locked`` its SO_BUF_LOCK."""
    locked: int
    limit: int
    """The current SO_RCVBUF."""
    drops: int
    backlog: int
    unread: int = 0
    """The bytes that were in it when ``backlog`` was last set."""
    is_full: bool = False
    """Whether it was overflowing before the move. It then gets no room, and its drops matter only if the program reads it."""
    was_read: bool = False

    def resize(self, s: socket.socket, extra: int) -> None:
        if (limit := max(self.size, min(self.size + extra, _LARGEST)) & ~1) != self.limit:
            s.setsockopt(socket.SOL_SOCKET, RCVBUFFORCE, limit // 2)  # the kernel doubles it
            s.setsockopt(socket.SOL_SOCKET, BUF_LOCK, self.locked)
            self.limit = s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)


class ReceiveBuffers:
    """The UDP sockets of the processes that ``pids`` returns, around their moves. ``warn`` is told once if one drops datagrams then.

    No descriptor is kept, so a socket that the program closes is gone, and only the counters of its network namespace tell of its
    drops. ``witness`` returns a process there that outlives the program.
    """

    def __init__(self, pids: Callable[[], list[int]], warn: Callable[[str], None], witness: Callable[[], int] = os.getpid) -> None:
        self._pids, self._warn, self._witness = pids, warn, witness
        self._overflows = 0
        """The namespace's count of datagrams that found no room, before the move."""
        self._buffers: dict[int, _Buffer] = {}
        """By inode."""
        self._arrived_at = 0.0
        """The monotonic time until which the growth of a queue counts as backlog; 0 once that is over."""
        self._has_warned = False
        self._added = asyncio.Event()

    def __bool__(self) -> bool:
        return bool(self._buffers)

    def add(self, pid: int, fd: int, backlog: int | None = 0) -> None:
        """Track the socket that ``pid`` has open as ``fd``, with the ``backlog`` that it has brought; None if it was overflowing."""
        if not self._buffers:
            self._overflows = drops.overflows(self._witness())
        with contextlib.suppress(OSError), socket.socket(fileno=libc.pidfd_getfd(pid, fd)) as s:  # else it was closed
            if s.type == socket.SOCK_DGRAM and s.family in (socket.AF_INET, socket.AF_INET6):
                size, locked = (s.getsockopt(socket.SOL_SOCKET, option) for option in (socket.SO_RCVBUF, BUF_LOCK))
                memory = Memory.of(s)
                b = _Buffer(pid, fd, size, locked, size, memory.drops, backlog or 0, memory.unread, is_full=backlog is None)
                self._buffers.setdefault(_inode(s), b)
                self._added.set()

    def before_freeze(self, its: Iterable[Inet]) -> None:
        """Make room for what arrives between the freeze and the moment from which home queues the guest's packets.

        A socket that overflows anyway gets none: its program does not keep up, or never reads it.
        """
        self.shrink()
        if self._buffers:
            self._overflows = drops.overflows(self._witness())
        for one in its:
            if one.protocol == "udp" and one.local[1]:
                self.add(one.pid, one.fd)
        for s, b, memory in self._each():
            b.is_full = bool(memory.drops) and memory.unread > b.limit - b.limit // 8
            b.drops, b.was_read = memory.drops, False
            self._note_backlog(b, memory)
            b.resize(s, 0 if b.is_full else 2 * b.backlog + _ROOM)
        self._arrived_at = math.inf

    def before_dump(self, its: dict[int, Inet]) -> None:
        """Give the frozen guest's buffers their own sizes, and note their backlogs in the sockets ``its``."""
        for s, b, memory in self._each():
            self._note_backlog(b, memory)
            b.resize(s, 0)
            if one := its.get(_inode(s)):
                one.backlog = None if b.is_full else b.backlog

    def before_release(self, waiting: int | None) -> None:
        """Make room for the ``waiting`` bytes that home is about to release (None: unknown), in the buffers that they could fill."""
        coming = _ROOM if waiting is None else _GROWTH * waiting
        is_at_risk = bool(waiting)
        for s, b, memory in self._each():
            is_tight = not b.is_full and memory.unread + coming > b.size // 2
            b.resize(s, 2 * b.backlog + coming + _ROOM if is_tight else 0)
            is_at_risk |= is_tight
        self._arrived_at = time.monotonic() + is_at_risk * (_ARRIVAL_S + (waiting or 0) / _BYTES_PER_S)

    def shrink(self, *, has_arrived: bool = False) -> None:
        """Report drops, and take back the room that is no longer needed. ``has_arrived``: all that home had queued is in the sockets."""
        is_arriving = time.monotonic() < self._arrived_at and not has_arrived
        for s, b, memory in self._each():
            if is_arriving:
                continue
            self._note_backlog(b, memory)
            if memory.unread <= b.size // 2 or not b.backlog:
                self._forget(s, b)
            else:
                b.resize(s, 2 * b.backlog)  # the kernel frees what was read only in steps of a quarter of the buffer
        if not is_arriving:
            self._arrived_at = 0.0

    async def run(self) -> None:
        """Call :meth:`shrink` while there is something to shrink. Never returns."""
        while True:
            await self._added.wait()
            self._added.clear()
            while self._buffers:
                if self._arrived_at < math.inf:  # else it is frozen, or has left
                    self.shrink()
                await beat(POLL_S)

    async def finish(self, seconds: float) -> None:
        """Wait at most this long for the program to read its backlog, and then give all buffers their own sizes."""
        deadline = time.monotonic() + seconds
        while self._buffers and time.monotonic() < deadline:
            await asyncio.sleep(POLL_S / 10)
            self.shrink()
        for s, b, memory in self._each():
            if memory.unread > b.size and not b.is_full:
                self._report(f"the datagrams that waited for its move have filled its socket at UDP port {s.getsockname()[1]}")
            self._forget(s, b)

    def _note_backlog(self, b: _Buffer, memory: Memory) -> None:
        grown = max(0, memory.unread - b.unread) if self._arrived_at else 0
        b.backlog, b.unread = 0 if b.is_full else min(b.backlog + grown, memory.unread), memory.unread

    def _forget(self, s: socket.socket, b: _Buffer) -> None:
        b.resize(s, 0)
        del self._buffers[_inode(s)]

    def _report(self, what: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(f"{what}; if it needs every datagram, {losses.RUN_AGAIN}")

    def _each(self) -> Iterator[tuple[socket.socket, _Buffer, Memory]]:
        """Yield the sockets that are still open, and report those that have dropped datagrams during the move."""
        for inode, b in list(self._buffers.items()):
            if (s := _open(b.pid, b.fd, inode) or self._find(b, inode)) is None:
                del self._buffers[inode]
                if self._arrived_at and not b.is_full and self._has_overflowed():
                    self._report("a UDP socket that it has closed since may not have had room for all datagrams that came during its move")
                continue
            with s:
                memory = Memory.of(s)
                if b.is_full:  # while it is frozen, the dump takes its datagrams
                    b.was_read |= 0 < self._arrived_at < math.inf and memory.unread < b.unread
                    b.unread = memory.unread
                has_dropped = self._arrived_at and memory.drops != b.drops and (b.was_read or not b.is_full)
                if has_dropped and (not memory.attached or self._has_overflowed()):  # a socket counts its filter's drops too
                    self._report(f"its socket at UDP port {s.getsockname()[1]} had no room for all datagrams that came during its move")
                if (limit := s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)) != b.limit:  # the program has set it
                    b.size, b.limit, b.locked = limit, limit, s.getsockopt(socket.SOL_SOCKET, BUF_LOCK)
                yield s, b, memory

    def _has_overflowed(self) -> bool:
        return drops.overflows(self._witness()) > self._overflows

    def _find(self, b: _Buffer, inode: int) -> socket.socket | None:
        for pid, targets in procfs.targets(self._pids()).items():
            for fd, target in targets.items():
                if target == f"socket:[{inode}]" and (s := _open(pid, fd, inode)) is not None:
                    b.pid, b.fd = pid, fd
                    return s
        return None


def _inode(s: socket.socket) -> int:
    return os.fstat(s.fileno()).st_ino


def _open(pid: int, fd: int, inode: int) -> socket.socket | None:
    """Duplicate a descriptor of ``pid``, if it still is that socket."""
    with contextlib.suppress(OSError):
        if os.readlink(f"/proc/{pid}/fd/{fd}") == f"socket:[{inode}]":
            copy = libc.pidfd_getfd(pid, fd)
            if os.fstat(copy).st_ino == inode:
                return socket.socket(fileno=copy)
            os.close(copy)
    return None
