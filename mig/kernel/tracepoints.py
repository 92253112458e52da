"""Count or record hits of kernel tracepoints with perf_event_open(2), to learn of calls that leave no other trace. Needs root.

Each event of a cgroup adds about 0.1 µs to every context switch into or out of it, so to every file request of a guest. Keep them few.
Opening one takes some 75 µs for each CPU, so a keeper reuses them for its next guest (:func:`keeping`).

A BPF program would avoid both costs, but loses hits: on a preemptible Linux 7.2 or later, the kernel skips it while another task on that
CPU is preempted inside it (not tested).
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import functools
import math
import mmap
import os
import re
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from mig.kernel import clocks, mounts
from mig.kernel.libc import oserror

_NR_PERF_EVENT_OPEN = 298
_PERF_TYPE_TRACEPOINT, _DISABLED, _INHERIT, _ONLY_THREADS, _REMOVE_ON_EXEC = 2, 1, 2, 1 << 35, 1 << 36
_TASK, _USE_CLOCKID, _WRITE_BACKWARD = 1 << 13, 1 << 25, 1 << 27
_SAMPLE_TID, _SAMPLE_TIME, _SAMPLE_RAW, _SAMPLE_REGS_USER, _RECORD_SAMPLE = 2, 4, 1024, 4096, 9
_DX_SI_DI, _REGISTERS = 0b111000, struct.Struct("=3Q")  # they end a sample
_PERF_FLAG_PID_CGROUP, _PERF_FLAG_FD_CLOEXEC = 4, 8
_IOC_ENABLE, _IOC_SET_FILTER = 0x2400, 0x40082406
_ATTR = struct.Struct("=IIQQQ8xQI28xQ4xi")  # type, size, config, sample_period, sample_type, flags, wakeup_events, user registers, clockid
_SAMPLE = struct.Struct("=I2xHi4xQ4x")  # type, size, pid, time; the tracepoint's fields follow
_FORK, _RECORD_FORK = struct.Struct("=8xii8xQ"), 7  # pid, ppid, time
_DATA_HEAD, _DATA_TAIL = 1024, 1032
_MAX_RECORD = 128
"""Bytes that a record may have overwritten before the ring's head includes it."""
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.argtypes, _libc.mmap.restype = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long], ctypes.c_void_p
_MAP_FIXED = 0x10
_CPUS = range(os.sysconf("SC_NPROCESSORS_CONF"))
_anchors: dict[str, int] | None = None
_closing: deque[int] = deque()
"""The descriptors of :func:`close_later`, including the one that is being closed."""
_closing_lock = threading.Lock()


def keep_registered() -> None:
    """Keep each tracepoint that this process uses from now on registered until it exits.

    Closing the last event of a tracepoint takes some 65 ms, in which no process can open one.
    """
    global _anchors
    _anchors = _anchors or {}


def descriptors() -> set[int]:
    """Return the descriptors that :func:`keep_registered` and :func:`keeping` hold."""
    polls = (events.poll.fileno() for events in _kept.values() if events.poll is not None)
    return {*(_anchors or {}).values(), *polls, *(fd for events in _kept.values() for fd in events.fds)}


def cpu_count() -> int:
    """Return how many events a counter or recorder of a cgroup needs at most."""
    return len(_CPUS)


def online_cpus() -> set[int]:
    """Return an ID for each online CPU, which changes whenever the CPU comes online, as all but one do after a suspend.

    The events of a cgroup or of all processes miss every hit on a CPU with a newer ID, without an error.
    """
    found = set()
    for cpu in _CPUS:
        with contextlib.suppress(OSError):  # the directory exists only while the CPU is online
            found.add(os.stat(f"/sys/devices/system/cpu/cpu{cpu}/topology").st_ino)
    return found


class _Events:
    """The events of one counter or recorder. ``key`` describes them if they may be reused."""

    def __init__(self, fds: list[int], key: object = None) -> None:
        self.fds, self.key = fds, key
        self.rings: list[mmap.mmap] = []
        self.poll: select.epoll | None = None

    def map(self, size: int, protection: int, *, wakes: bool) -> None:
        for fd in self.fds:
            self.rings.append(ring := mmap.mmap(-1, size, mmap.MAP_PRIVATE))  # given a descriptor, it would hold a duplicate
            at = ctypes.addressof(ctypes.c_char.from_buffer(ring))
            if _libc.mmap(at, size, protection, mmap.MAP_SHARED | _MAP_FIXED, fd, 0) != at:
                oserror("mmap")
        if wakes:
            self.poll = select.epoll()
            for fd in self.fds:
                self.poll.register(fd, select.EPOLLIN)

    def release(self) -> None:
        if not (_is_keeping and self.key and _kept.setdefault(self.key, self) is self):
            self.close()

    def close(self) -> None:
        if self.poll is not None:
            self.poll.close()
        while self.rings:
            self.rings.pop().close()
        close_later(self.fds)


_kept: dict[object, _Events] = {}
_kept_cpus: set[int] = set()
_is_keeping = False


@contextlib.contextmanager
def keeping() -> Iterator[None]:
    """Keep the events of the counters and recorders that are closed within the block, unless they are of threads or not ``reusable``."""
    global _is_keeping
    _is_keeping = True
    try:
        yield
    finally:
        _is_keeping = False


@contextlib.contextmanager
def reusing() -> Iterator[None]:
    """Give kept events to equal counters and recorders that are made within the block, without their earlier hits. Close the rest.

    None is reused if a CPU has come online since the previous such block.
    """
    global _kept_cpus
    before, _kept_cpus = _kept_cpus, online_cpus()
    if before != _kept_cpus:
        _close_kept()
    try:
        yield
    finally:
        _close_kept()


def _close_kept() -> None:
    while _kept:
        _kept.popitem()[1].close()


def _acquire(
    event: str, condition: str, attr: bytes, threads: Iterable[int] | None, cgroup: str, *, reusable: bool, pages: int = 0
) -> _Events:
    key = (attr, condition, pages, cgroup and os.stat(cgroup).st_ino) if reusable and threads is None else None
    return _kept.pop(key, None) or _Events(_open(event, condition, attr, threads, cgroup), key)


class Counter:
    """The number of hits of the tracepoint ``event`` ("filelock/flock_lock_inode") that match the ftrace filter ``condition``.

    It counts in ``threads`` and in those that they start, or in the cgroup with the path ``cgroup``, or else in all processes. With
    ``until_exec`` a thread stops counting when it executes a program. The constructor raises ``OSError`` if the kernel lacks the tracepoint
    or forbids its use. Without ``forks``, the processes that ``threads`` start do not count.
    """

    def __init__(
        self, event: str, condition: str, *, threads: Iterable[int] | None = None, cgroup: str = "", until_exec: bool = False,
        forks: bool = True, reusable: bool = True,
    ) -> None:  # fmt: skip
        attr = _attributes(event, (_INHERIT | _ONLY_THREADS * (not forks)) * (threads is not None) | _REMOVE_ON_EXEC * until_exec)
        self._events, self._earlier = _acquire(event, condition, attr, threads, cgroup, reusable=reusable), 0
        if self._events.key:
            self._earlier = self.read()

    def read(self) -> int:
        """Return the number of hits so far, or 0 after :meth:`close`."""
        return sum(struct.unpack("=Q", os.read(fd, 8))[0] for fd in self._events.fds) - self._earlier

    def close(self) -> None:
        """Stop counting. A thread closes the descriptors, because a tracepoint's last user waits for an RCU grace period. Idempotent."""
        events, self._events, self._earlier = self._events, _Events([]), 0
        events.release()


class Sample(NamedTuple):
    """One hit of a tracepoint: its monotonic time without a namespace's offset, the process that has passed it, and the fields."""

    time_ns: int
    pid: int
    values: tuple[int, ...]


class Recorder:
    """The hits of the tracepoint ``event`` that match ``condition``, in ``thread``, in ``cgroup``, or else in all processes.

    ``fields`` names the tracepoint's fields of type int to record. Each CPU keeps about 60 hits in each of its ``pages`` (a power of two),
    and overwrites the oldest, or with ``keeps_first`` drops the newest. With ``wakes``, each hit makes one of :attr:`fds` readable for one
    poll. With ``forks``, each new process is a hit too, whose only field is its parent's PID. With ``arguments``, the first three
    arguments of the thread's system call follow the fields. The constructor raises ``OSError`` like that of :class:`Counter`.
    """

    def __init__(
        self, event: str, condition: str, fields: Iterable[str], *, thread: int | None = None, cgroup: str = "", pages: int = 8,
        wakes: bool = False, forks: bool = False, keeps_first: bool = False, arguments: bool = False, reusable: bool = True,
    ) -> None:  # fmt: skip
        self.pages, self._ring_bytes, self._keeps_first = pages, pages * mmap.PAGESIZE, keeps_first
        layout = dict(re.findall(r" (\w+);\toffset:(\d+);", _describe(event, "format")))
        self._offsets = [_SAMPLE.size + int(layout[name]) for name in fields]
        flags = _USE_CLOCKID | _WRITE_BACKWARD * (not keeps_first) | _TASK * forks
        self._has_arguments = arguments
        attr = _attributes(event, flags, sample=_SAMPLE_TID | _SAMPLE_TIME | _SAMPLE_RAW | _SAMPLE_REGS_USER * arguments, wakes=wakes)
        threads = None if thread is None else [thread]
        self._events = _acquire(event, condition, attr, threads, cgroup, reusable=reusable and not keeps_first, pages=pages)
        if self._events.poll is not None:
            self._events.poll.poll(0)  # consumes the wake-ups for earlier hits
        self._taken = [_written(ring) for ring in self._events.rings] or [0] * len(self._events.fds)
        if not self._events.rings:
            protection = mmap.PROT_READ | mmap.PROT_WRITE * keeps_first  # a buffer that is mapped read-only is overwritten
            try:
                self._events.map(mmap.PAGESIZE + self._ring_bytes, protection, wakes=wakes)
            except OSError:
                self._events.close()
                raise
        self._held: list[Sample] = []

    @property
    def fds(self) -> list[int]:
        """The descriptors to poll."""
        return [] if self._events.poll is None else [self._events.poll.fileno()]

    @property
    def has_news(self) -> bool:
        """Whether there is a hit that :meth:`take` has not returned."""
        return bool(self._held) or any(_written(ring) != self._taken[n] for n, ring in enumerate(self._events.rings))

    def take(self, *, since_ns: int = 0, until_ns: float = math.inf) -> tuple[list[Sample], bool]:
        """Return the hits since the last call, oldest first, and whether others may have been lost.

        Those before ``since_ns`` do not count. Those from ``until_ns`` on are left for the next call, so that the hits of several
        recorders can be merged in their order.
        """
        samples, is_overrun = self._held, False
        for n, ring in enumerate(self._events.rings):
            if (written := _written(ring)) != (taken := self._taken[n]):
                data, is_cut = self._take_first(ring, taken, written) if self._keeps_first else self._take_last(ring, taken, written)
                new, self._taken[n] = list(self._parse(data)), written
                is_overrun |= is_cut and (self._keeps_first or all(sample.time_ns >= since_ns for sample in new))
                samples = samples + new
        self._held = [sample for sample in samples if sample.time_ns >= until_ns]
        return sorted(sample for sample in samples if since_ns <= sample.time_ns < until_ns), is_overrun

    def _take_last(self, ring: mmap.mmap, taken: int, written: int) -> tuple[bytes, bool]:
        data = self._copy(ring, -written, written - taken)
        intact = max(0, self._ring_bytes - _MAX_RECORD - (_written(ring) - written))  # the kernel writes on during the copy
        return data[:intact], written - taken > intact

    def _take_first(self, ring: mmap.mmap, taken: int, written: int) -> tuple[bytes, bool]:
        data = self._copy(ring, taken, written - taken)
        ring[_DATA_TAIL : _DATA_TAIL + 8] = written.to_bytes(8, "little")
        return data, _written(ring) - taken > self._ring_bytes - _MAX_RECORD

    def _copy(self, ring: mmap.mmap, position: int, size: int) -> bytes:
        """Return ``size`` bytes from ``position`` on, or the whole ring if that is smaller."""
        start = mmap.PAGESIZE + position % self._ring_bytes
        first = ring[start : start + size]
        return first + ring[mmap.PAGESIZE : min(start, mmap.PAGESIZE + size - len(first))]

    def _parse(self, data: bytes) -> Iterator[Sample]:
        at = 0
        while at + _SAMPLE.size <= len(data):
            kind, size, pid, time_ns = _SAMPLE.unpack_from(data, at)
            if not size or at + size > len(data):
                break
            if kind == _RECORD_SAMPLE:
                values = tuple(struct.unpack_from("=i", data, at + offset)[0] for offset in self._offsets)
                if self._has_arguments:
                    values += _REGISTERS.unpack_from(data, at + size - _REGISTERS.size)[::-1]
                yield Sample(time_ns, pid, values)
            elif kind == _RECORD_FORK:
                pid, parent, time_ns = _FORK.unpack_from(data, at)
                if pid != parent:  # else it is a thread
                    yield Sample(time_ns, pid, (parent,))
            at += size

    def close(self) -> None:
        """Stop recording, as :meth:`Counter.close` does."""
        self._held = []
        events, self._events = self._events, _Events([])
        events.release()


def _written(ring: mmap.mmap) -> int:
    """Return how many bytes the kernel has ever written to a ring, whose head counts up or down from 0."""
    return abs(int.from_bytes(ring[_DATA_HEAD : _DATA_HEAD + 8], "little", signed=True))


def now_ns() -> int:
    """Return the present time on the clock of :class:`Sample`."""
    return time.monotonic_ns() - clocks.monotonic_offset()


def _attributes(event: str, flags: int, sample: int = 0, *, wakes: bool = False) -> bytes:
    number, clock = int(_describe(event, "id")), time.CLOCK_MONOTONIC if flags & _USE_CLOCKID else 0
    registers = _DX_SI_DI if sample & _SAMPLE_REGS_USER else 0
    return _ATTR.pack(_PERF_TYPE_TRACEPOINT, _ATTR.size, number, bool(sample), sample, _DISABLED | flags, wakes, registers, clock)


def _open(event: str, condition: str, attr: bytes, threads: Iterable[int] | None, cgroup: str) -> list[int]:
    """Open and enable one event for each thread, or else for each CPU."""
    fds: list[int] = []
    text = ctypes.create_string_buffer(condition.encode(), 4096)
    group = os.open(cgroup, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) if cgroup else -1
    flags = _PERF_FLAG_FD_CLOEXEC | _PERF_FLAG_PID_CGROUP * bool(cgroup)
    try:
        if _anchors is not None and event not in _anchors:
            disabled = _attributes(event, 0)
            if (fd := int(_libc.syscall(_NR_PERF_EVENT_OPEN, disabled, os.getpid(), -1, -1, ctypes.c_ulong(_PERF_FLAG_FD_CLOEXEC)))) >= 0:
                _anchors[event] = fd
        for target, cpu in [(group, cpu) for cpu in _CPUS] if threads is None else [(tid, -1) for tid in threads]:
            fd = int(_libc.syscall(_NR_PERF_EVENT_OPEN, attr, target, cpu, -1, ctypes.c_ulong(flags)))
            if fd >= 0:
                fds.append(fd)
                fcntl.ioctl(fd, _IOC_SET_FILTER, text)
                fcntl.ioctl(fd, _IOC_ENABLE, 0)
            elif ctypes.get_errno() not in (errno.ENODEV, errno.ESRCH):  # an offline CPU, or a thread that has exited
                oserror("perf_event_open", event)
    except OSError:
        close_later(fds)
        raise
    finally:
        if group >= 0:
            os.close(group)
    return fds


def close_later(fds: list[int]) -> None:
    """Close, in a thread, descriptors whose release waits for an RCU grace period. The thread exits when none is left."""
    with _closing_lock:
        is_idle = not _closing
        _closing.extend(fds)
    if fds and is_idle:
        try:
            threading.Thread(target=_close_all, name="tracepoint", daemon=True).start()
        except RuntimeError:  # no thread can be started
            _close_all()


def _close_all() -> None:
    is_done = False
    while not is_done:
        os.close(_closing[0])
        with _closing_lock:
            _closing.popleft()
            is_done = not _closing


def _forget_closing() -> None:
    global _closing, _closing_lock
    _closing, _closing_lock = deque(), threading.Lock()


os.register_at_fork(after_in_child=_forget_closing)


def has_field(event: str, name: str) -> bool:
    """Return whether the tracepoint ``event`` has the field ``name``. Raises ``OSError`` if there is no such tracepoint."""
    return f" {name};" in _describe(event, "format")


def kernel_device(device: int) -> int:
    """Return the number that tracepoints show as ``s_dev`` for the ``st_dev`` of a file system."""
    return os.major(device) << 20 | os.minor(device)


@functools.cache
def _describe(event: str, name: str) -> str:
    with open(mounts.open_in("tracefs", f"events/{event}/{name}")) as f:
        return f.read()
