"""Collects the inputs of :mod:`mig.economy.forecast`: the I/O counters of candidates, and the lifetimes of exited processes."""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
import time
from collections import deque
from collections.abc import Iterable

from mig.economy import forecast
from mig.economy.forecast import Usage
from mig.kernel import procfs, semaphore_files
from omdiscd.load.procscan import TICK, Process, ProcessTable

_BUSY = 0.3
"""Mean runnable threads from which a process's lifetime is recorded."""
_HISTORY, _HISTORY_S = 256, 120.0
"""The maximum number and age of recorded lifetimes."""
_WINDOW_CPU_S = 0.1
"""CPU seconds over which I/O is measured at least; the kernel counts system time in ticks."""
_MAX_FDS = 64
_GENERATORS = {"/dev/zero", "/dev/urandom", "/dev/random"}


class Forecasts:
    """The recent I/O and the lifetimes of this node's busy processes."""

    def __init__(self, table: ProcessTable) -> None:
        self._table = table
        self._busy: dict[tuple[int, int], Process] = {}
        self._exited: deque[tuple[float, str, float]] = deque(maxlen=_HISTORY)  # monotonic time, name, CPU seconds
        self._moved: set[tuple[int, int]] = set()
        self._drags: dict[tuple[int, int], tuple[Usage, float]] = {}

    def update(self) -> None:
        """Record the lifetimes of the busy processes that have exited since the last call, and drop old records."""
        now, alive = time.monotonic(), {(p.pid, p.start): p for p in self._table.processes.values()}
        self._exited.extend((now, p.comm, p.cpu_s) for key, p in self._busy.items() if key not in alive and key not in self._moved)
        self._moved &= alive.keys()
        while self._exited and now - self._exited[0][0] > _HISTORY_S:
            self._exited.popleft()
        self._busy = {key: p for key, p in alive.items() if p.runnable >= _BUSY}
        self._drags = {key: known for key, known in self._drags.items() if key in alive}

    def ignore_exit(self, pid: int) -> None:
        """Record no lifetimes for ``pid`` and its descendants, which are about to leave this node."""
        self._moved |= {(p.pid, p.start) for q in (pid, *self._table.below(pid)) if (p := self._table.processes.get(q))}

    def lifetimes(self, comm: str) -> list[float]:
        """Return the CPU seconds of the busy processes with this name that have exited recently."""
        return [cpu_s for _, name, cpu_s in self._exited if name == comm]

    def remaining(self, p: Process) -> float | None:
        """Return the CPU seconds that ``p`` needs still if it is like the recent processes of its name; None if that is unknown."""
        if self._table.below(p.pid):
            return None
        return forecast.remaining(p.cpu_s, self.lifetimes(p.comm))

    def is_worker(self, p: Process) -> bool:
        """Return whether ``p`` appears to be a pool's worker: it has semaphores, and no descendants to share them with."""
        with contextlib.suppress(PermissionError):
            return not self._table.below(p.pid) and semaphore_files.is_used_by(p.pid)
        return False

    def drag(self, p: Process) -> float:
        """Return the fraction of its time that the tree of ``p`` would lose on a host, judged by its I/O since the last call."""
        tree = [self._table.processes[pid] for pid in (p.pid, *self._table.below(p.pid))]
        earlier, drag = self._drags.get((p.pid, p.start), (Usage(), 0.0))
        usage = usage_of(q.pid for q in tree)
        if usage.cpu_s < earlier.cpu_s:  # a descendant has left the tree
            self._drags[p.pid, p.start] = usage, drag
        elif (recent := usage.since(earlier)).cpu_s >= _WINDOW_CPU_S:
            is_worker = forecast.drag(recent, is_worker=True) > 0 and self.is_worker(p)
            if drag := forecast.drag(recent, is_worker=is_worker):
                local_reads, local_writes = _local_io(max(tree, key=lambda q: q.runnable).pid)
                drag = forecast.drag(recent, local_reads=local_reads, local_writes=local_writes, is_worker=is_worker)
            self._drags[p.pid, p.start] = usage, drag
        return drag


def usage_of(tree: Iterable[int]) -> Usage:
    """Sum the counters of ``tree``. They include those of reaped children, so the sum also covers short-lived processes."""
    found = [Usage()]
    for pid in tree:
        with contextlib.suppress(OSError):  # it has exited, or the kernel has no I/O accounting
            s, lines = procfs.stat(pid), procfs.read(f"/proc/{pid}/io").splitlines()
            rchar, wchar, syscr, syscw = (int(line.split()[1]) for line in lines[:4])
            system = s.stime + s.cstime
            found.append(Usage((s.utime + s.cutime + system) * TICK, system * TICK, syscr, rchar, syscw, wchar))
    return Usage._make(map(sum, zip(*found, strict=True)))


def _local_io(pid: int) -> tuple[bool, bool]:
    """Return whether process ``pid`` appears to read from a generator device, and whether it appears to write only to /dev/null."""
    reads, written = False, set[str]()
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as fds:
        for fd in itertools.islice(fds, _MAX_FDS):
            target = os.readlink(fd.path)
            reads |= target in _GENERATORS
            if fd.name != "2" and fd.name != "0" and fd.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                written.add(target)
    return reads, written == {"/dev/null"}
