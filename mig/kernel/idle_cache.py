"""A cache for scans of all processes, which reads /proc only for those that have run since the last scan.

Most of a desktop's processes sleep. A process's descriptors and threads change only while it runs, and its CPU clock shows that with
one system call, where its descriptors need one each.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Container, Iterator
from typing import Generic, TypeVar

T = TypeVar("T")

_CPUCLOCK_SCHED = 2
TICKS_S = 0.02
"""Seconds after which the clock of a process that runs all the time is sure to have advanced."""


def cpu_ns(pid: int) -> int:
    """Return the CPU time of all threads of a process, or -1 if it is gone. That of a running thread is up to one tick old."""
    try:
        return time.clock_gettime_ns(~pid << 3 | _CPUCLOCK_SCHED)  # the clock ID of clock_getcpuclockid(3)
    except OSError:
        return -1


class IdleCache(Generic[T]):
    """The result of ``read`` for each process. That must depend only on what the process does itself, and may raise ``OSError``."""

    def __init__(self, read: Callable[[int], T]) -> None:
        self._read = read
        self._known: dict[int, tuple[int, float, T]] = {}  # the CPU time and the monotonic time of each result
        os.register_at_fork(after_in_child=lambda: self._known.clear())  # a child may have another PID namespace

    def scan(self, but: Container[int] = ()) -> Iterator[tuple[int, T]]:
        """Yield the PID and the result of all processes ``but`` these. Those that exit or may not be read are left out."""
        before, after = self._known, {}
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            if pid in but:
                continue
            used, now, known = cpu_ns(pid), time.monotonic(), before.get(pid)  # the clock first: the process may run while it is read
            try:
                after[pid] = known if known and known[0] == used > 0 and now - known[1] > TICKS_S else (used, now, self._read(pid))
            except (FileNotFoundError, ProcessLookupError, PermissionError):
                continue
            yield pid, after[pid][2]
        self._known = after
