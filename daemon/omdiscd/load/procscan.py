"""The process table: one scan of /proc per interval gives the exact mean number of runnable threads of every process.

A thread's schedstat counts the nanoseconds that it ran and that it waited for a CPU. The growth of their sum, divided by the interval,
is the mean number of runnable threads. There is no sampling error, even under a CPU quota, where most of the time is waiting. So one
scan a second replaces counting threads in state R ten times a second, at a tenth of the cost.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import field

from mig.kernel import procfs
from mig.kernel.process_scan import cpu_ns
from mig.records import record

PAGE = os.sysconf("SC_PAGE_SIZE")
TICK = 1 / os.sysconf("SC_CLK_TCK")
_PF_KTHREAD = 0x00200000
_RECHECK = 64
"""Scans after which the PIDs of kernel threads are checked again, because one may have been reused by a process."""
_REFRESH = 8
"""Scans after which a process is read again although it has not run, because the kernel may have reclaimed its memory."""


@record()
class Process:
    """One process.  ``runnable``: mean runnable threads over the last interval; ``cpu_s``: CPU seconds so far; ``rss``: bytes."""

    pid: int
    start: int  # clock ticks since boot
    comm: str = ""
    ppid: int = 0
    state: str = ""
    cpu_s: float = 0.0
    rss: int = 0
    threads: int = 1
    runnable: float = 0.0
    busy: float = 0.0  # CPUs used over the last interval
    counters: dict[int, int] = field(default_factory=dict, repr=False)  # per thread: nanoseconds run + waited
    cpu_ns: int = field(default=0, repr=False)  # its CPU clock when it was last read


class ProcessTable:
    """All user processes that this /proc shows."""

    def __init__(self) -> None:
        self.processes: dict[int, Process] = {}
        self._kernel: set[int] = set()
        self.sampled_from = 0.0
        """Monotonic time at which the last interval began."""
        self._last = 0.0
        self._scans = 0
        self._below: dict[int, list[int]] | None = None

    def look(self, now: float) -> None:
        """Rescan /proc; ``now`` is the current monotonic time."""
        dt = now - self._last if self._last else 0.0
        self.sampled_from, self._last = self._last, now
        self._scans += 1
        if self._scans % _RECHECK == 0:
            self._kernel.clear()
        seen: dict[int, Process] = {}
        asleep = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            if pid in self._kernel:
                continue
            p, used = self.processes.get(pid), cpu_ns(pid)
            if p is not None and p.cpu_ns == used and p.state == "S" and not (p.runnable or p.busy) and (pid + self._scans) % _REFRESH:
                asleep.append(p)
            elif (p := self._update(pid, used, dt)) is None:
                continue
            seen[pid] = p
        for p in asleep:
            if p.ppid and ((parent := seen.get(p.ppid)) is None or parent.state == "Z" or parent.start > p.start):
                self._update(p.pid, p.cpu_ns, dt)  # it has another parent now
        self.processes = seen
        self._below = None

    def _update(self, pid: int, used_ns: int, dt: float) -> Process | None:
        """Read a process that had used ``used_ns`` of CPU time just before. Return None if it is gone or a kernel thread."""
        try:
            head, _, tail = _read(f"/proc/{pid}/stat").rpartition(b")")
        except (FileNotFoundError, ProcessLookupError):
            return None
        # only these of the 52 fields, not procfs.stat: this is most of what an idle omdiscd does
        f = tail.split(None, 22)
        if int(f[6]) & _PF_KTHREAD:
            self._kernel.add(pid)
            return None
        start = int(f[19])
        p = self.processes.get(pid)
        new = p is None or p.start != start
        if p is None or new:
            p = Process(pid, start)
        cpu_s = (int(f[11]) + int(f[12])) * TICK
        state = f[0].decode()
        # a process that used no tick and does not run now has nothing to count; its counters are right when it wakes
        active = new or cpu_s != p.cpu_s or state == "R" or p.runnable > 0
        p.comm = os.fsdecode(head.partition(b"(")[2])
        p.ppid, p.state, p.rss, p.threads = int(f[1]), state, int(f[21]) * PAGE, int(f[17])
        p.busy = (cpu_s - p.cpu_s) / dt if dt and not new else 0.0
        p.cpu_s, p.cpu_ns = cpu_s, used_ns
        if active:
            p.runnable = self._count(p, dt, new)
        return p

    def _count(self, p: Process, dt: float, new: bool) -> float:
        counters: dict[int, int] = {}
        grown = 0
        try:
            tids = [p.pid] if p.threads == 1 else list(map(int, os.listdir(f"/proc/{p.pid}/task")))
            for t in tids:
                # /proc/PID/schedstat is the leader's alone
                run, wait, _ = _read(f"/proc/{p.pid}/schedstat" if len(tids) == 1 else f"/proc/{p.pid}/task/{t}/schedstat").split()
                counters[t] = int(run) + int(wait)
                # A thread that is new since the last scan lived entirely within this interval. At the first scan that is unknown, so clamp
                # to the interval.
                grown += min(counters[t] - p.counters.get(t, 0), int(dt * 1e9))
        except (FileNotFoundError, ProcessLookupError):
            return 0.0  # ended while we looked
        first = new and not self.processes
        p.counters = counters
        return 0.0 if first or not dt else grown / (dt * 1e9)

    def ancestors(self, pid: int) -> list[int]:
        """Return the ancestors of ``pid``, parent first, as of the last scan."""
        out: list[int] = []
        p = self.processes.get(pid)
        while p and p.ppid and p.ppid not in out:
            out.append(p.ppid)
            p = self.processes.get(p.ppid)
        return out

    def has(self, pid: int, start: int) -> bool:
        """Return whether the last scan has found the process with this PID and start time."""
        return (p := self.processes.get(pid)) is not None and p.start == start

    def runnable_of(self, pid: int) -> float:
        """Return the mean runnable threads of ``pid`` and its descendants."""
        return sum(self.processes[p].runnable for p in (pid, *self.below(pid)) if p in self.processes)

    def runnable_of_exited(self, pids: Iterable[int]) -> float:
        """Return the part of the last scan's runnable threads that belongs to the trees of those ``pids`` that have exited since."""
        exited = [pid for pid in pids if (p := self.processes.get(pid)) is not None and not runs(pid, p.start)]
        return sum(self.processes[p].runnable for p in {p for pid in exited for p in (pid, *self.below(pid))})

    def below(self, pid: int) -> list[int]:
        """Return all descendants of ``pid``, as of the last scan."""
        if self._below is None:
            self._below = {}
            for p in self.processes:
                for a in self.ancestors(p):
                    self._below.setdefault(a, []).append(p)
        return self._below.get(pid, [])


def runs(pid: int, start: int) -> bool:
    """Return whether the process with this PID and start time is still running."""
    try:
        st = procfs.stat(pid)
    except ProcessLookupError:
        return False
    return st.start == start and (st.state not in "ZX" or not procfs.has_exited(pid))


def _read(path: str) -> bytes:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 1024)
    finally:
        os.close(fd)
