"""Scans of all processes, and a cache with which they read /proc only for those that have run since the last scan.

Most of a desktop's processes sleep. A process's descriptors and threads change only while it runs, and its CPU clock shows that with
one system call, where its descriptors need one each.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Container, Iterable, Iterator

from mig.kernel import procfs

_CPUCLOCK_SCHED = 2
_MAX_LISTINGS = 16
TICKS_S = 0.02
"""Seconds after which the clock of a process that runs all the time is sure to have advanced."""


def pids(but: Container[int] = ()) -> Iterator[int]:
    """Yield all processes ``but`` these, and then those that others have forked meanwhile, to which they may have left their files."""
    seen: set[str] = set()
    for is_late in range(_MAX_LISTINGS):
        if not (new := [name for name in os.listdir("/proc") if name.isdigit() and name not in seen]):
            return
        seen.update(new)
        for pid in map(int, new):
            if pid not in but and not (is_late and any(p in but for p in ancestors(pid))):
                yield pid


def ancestors(pid: int) -> list[int]:
    """Return the ancestors of a process, parent first, as far as they are in our PID namespace and do not exit meanwhile."""
    found: dict[int, None] = {}
    with contextlib.suppress(ProcessLookupError):
        while (pid := procfs.stat(pid).ppid) and pid not in found:
            found[pid] = None
    return list(found)


def session(pid: int) -> int:
    """Return the session ID of a process, or -1 if it is gone."""
    try:
        return os.getsid(pid)
    except OSError:
        return -1


def cpu_ns(pid: int) -> int:
    """Return the CPU time of all threads of a process, or -1 if it is gone. That of a running thread is up to one tick old."""
    try:
        return time.clock_gettime_ns(~pid << 3 | _CPUCLOCK_SCHED)  # the clock ID of clock_getcpuclockid(3)
    except OSError:
        return -1


class IdleCache[T]:
    """The result of ``read`` for each process. That must depend only on what the process does itself, and may raise ``OSError``."""

    def __init__(self, read: Callable[[int], T]) -> None:
        self._read = read
        self._known: dict[int, tuple[int, float, T]] = {}  # the CPU time and the monotonic time of each result
        os.register_at_fork(after_in_child=lambda: self._known.clear())  # a child may have another PID namespace

    def scan(
        self, but: Container[int] = (), is_stale: Callable[[int, T], bool] = lambda pid, result: False, among: Iterable[int] | None = None
    ) -> Iterator[tuple[int, T]]:
        """Yield the PID and the result of all processes ``but`` these, or only ``among`` those, unless they exit or may not be read.

        On a virtual machine the clock omits a run that falls into stolen time. So ``is_stale`` can reject a cached result.
        """
        before, after = self._known, {} if among is None else dict(self._known)
        for pid in pids(but) if among is None else among:
            used, now, known = cpu_ns(pid), time.monotonic(), before.get(pid)  # the clock first: the process may run while it is read
            try:
                if not (known and known[0] == used > 0 and now - known[1] > TICKS_S) or is_stale(pid, known[2]):
                    known = used, now, self._read(pid)
                after[pid] = known
            except (FileNotFoundError, ProcessLookupError, PermissionError):
                continue
            yield pid, after[pid][2]
        self._known = after
