"""Tell the user when a guest depends on its CPU time, which restarts from zero at each arrival because no system call sets it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import re
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from mig.cell.resources.local_calls import NOT_CRIU, OnFailure
from mig.cell.resources.timed_commands import TimedCommands
from mig.kernel import procfs
from mig.kernel.tracepoints import Counter, Recorder
from mig.messages.home import Notice

LEAST_S = 1.0
"""The lost CPU time from which a guest is watched."""
IGNORE = "MOSRUN_IGNORE_CPU_TIME"
"""The environment variable by which a user declares that a program's results do not depend on its CPU time."""
_MAX_THREADS = 128
_CLOCKS = time.CLOCK_PROCESS_CPUTIME_ID, time.CLOCK_THREAD_CPUTIME_ID
_READINGS = {
    "clock_gettime": f"({' || '.join(f'which_clock == {clock}' for clock in _CLOCKS)} || which_clock > 255)",
    "getrusage": "ru != 0",
    "times": "tbuf != 0",
}
"""The filters of the calls. The ID of a certain thread's or process's clock is negative, and the field is the unsigned register."""
_ROUTINE = re.compile(
    r"cc1|cc1plus|f951|lto1|(.*-gnu-)?(as|ld\.bfd)|bash|zsh|java|ffmpeg|zstd|(magick|convert|mogrify)-im\d.*|magick|lmp(_.*)?"
)
"""Programs that read it in every run, only for statistics. The keyword ``time`` of bash has its own check."""
_EXITED = FileNotFoundError, ProcessLookupError
_LIMIT = re.compile(r"^Max cpu time +(\d+)", re.M)


class CpuClocks:
    """Watches the processes that arrive on ``node``.

    Opening an event can block, so none is opened in the pause. Those of the whole cgroup, which cost more, serve until each thread has
    its own, or for good if the threads are too many.
    """

    def __init__(self, node: str, on_failure: OnFailure) -> None:
        self._node, self._on_failure = node, on_failure
        self._lost_s, self._what = 0.0, ""
        self._pids: list[int] = []
        self._limits: dict[int, int] = {}
        self._early: list[Recorder] = []
        self._counters: list[tuple[int, Counter]] = []  # with their PIDs
        self._readers: set[int] = set()
        self._programs: dict[int, str] = {}  # of the processes whose readings call for a warning
        self._has_reported = self._is_closed = False
        self.timed = TimedCommands()

    def prepare(self, cgroup: Path, used_s: float) -> None:
        """Record the readings in ``cgroup``, for a guest that has used ``used_s`` seconds when its move begins. Blocks."""
        try:
            for call, condition in _READINGS.items() if used_s >= LEAST_S else ():
                self._early.append(Recorder(f"syscalls/sys_enter_{call}", f"{condition} && {NOT_CRIU}", [], cgroup=str(cgroup)))
        except OSError as e:
            self._on_failure(e)
        if used_s >= LEAST_S:
            self.timed.prepare(cgroup, self._on_failure)

    def note_programs(self, pids: Iterable[int], lost_s: float, each_ms: Mapping[int, int]) -> None:
        """Note the processes that have arrived, before they run. ``each_ms`` has their shares of ``lost_s``, by in-cell PID."""
        self.timed.watch(pids := list(pids))
        for pid in pids if lost_s >= LEAST_S else ():
            with contextlib.suppress(*_EXITED):
                has_lost = each_ms.get(procfs.inner(pid, pid), math.inf) >= LEAST_S * 1000
                program = procfs.program(pid) if has_lost else None
                if program is not None and not _ROUTINE.fullmatch(program) and f"{IGNORE}=1".encode() not in procfs.environment(pid):
                    self._programs[pid] = program

    async def watch(self, pids: Iterable[int], lost_s: float) -> None:
        """Watch the running processes ``pids``, which had together used ``lost_s`` seconds when they arrived."""
        if lost_s < LEAST_S:
            return
        self._lost_s, self._what = lost_s, f"restarted from zero on {self._node}, after the job had used {lost_s:.0f} s"
        self._pids = sorted(pids)
        if await asyncio.to_thread(self._count):
            self._check_early()
            while self._early:
                self._early.pop().close()

    def _count(self) -> bool:
        """Read the limits, and give each thread its counters. Return whether all have got them."""
        for pid in self._pids:
            with contextlib.suppress(*_EXITED):
                if limit := _LIMIT.search(Path(f"/proc/{pid}/limits").read_text()):
                    self._limits[pid] = int(limit[1])
        seen: set[int] = set()
        try:
            while new := {pid: tids for pid in self._pids if (tids := _threads(pid) - seen)}:  # a new thread has its creator's counters
                seen = seen.union(*new.values())
                if len(seen) > _MAX_THREADS:
                    return False
                for (pid, tids), (call, condition) in itertools.product(new.items(), _READINGS.items()):
                    counter = Counter(f"syscalls/sys_enter_{call}", condition, threads=tids, until_exec=True, forks=False)
                    self._counters.append((pid, counter))
                    if self._is_closed:
                        counter.close()
        except OSError as e:
            self._on_failure(e)
            return False
        return True

    def _check_early(self) -> None:
        for samples, is_overrun in (recorder.take() for recorder in self._early if self._pids):
            self._readers.update(self._pids if is_overrun else {sample.pid for sample in samples}.intersection(self._pids))

    def _take_readings(self) -> list[Notice]:
        """Return a warning if a reading may matter, which ends the watch, or else an event for the first."""
        self._check_early()
        self._readers.update(pid for pid, counter in self._counters if counter.read())
        if self._is_closed or not self._readers:
            return []
        if programs := [self._programs[pid] for pid in sorted(self._readers) if pid in self._programs]:
            self._stop_counting()
            remedy = f"if it reports or depends on that time, run it without moves or checkpoints, or else with {IGNORE}=1"
            what = f"{programs[0]} has read its CPU time, which restarted from zero in a move or restart"  # printed once for all nodes
            return [Notice(kind="cpu time", text=f"{what}; {remedy}", prints=True)]
        if self._has_reported:
            return []
        self._has_reported = True
        if not self._programs:
            self._stop_counting()
        return [Notice(kind="cpu time", text=f"it has read its CPU time, which {self._what}; mosps has the total")]

    def take(self) -> list[Notice]:
        """Return the notices that have become due. Each is returned once."""
        notices = self._take_readings()
        if self._what and self.timed.take():
            what = f"the user and system times that `time` reports for it are too small, because its CPU time {self._what}"
            notices.append(Notice(kind="error", text=f"{what}; mosctl events has the total at its end", prints=True))
        if limits := [limit for pid, limit in list(self._limits.items()) if self._may_exceed(pid, limit)]:
            self._limits = {}
            what = f"it may have exceeded its limit of {min(limits)} s (ulimit -t), because its CPU time {self._what}"
            notices.append(Notice(kind="limits", text=f"{what}; to enforce the limit, run it without moves or checkpoints", prints=True))
        return notices

    def _may_exceed(self, pid: int, limit: int) -> bool:
        try:
            stat = procfs.stat(pid)
        except ProcessLookupError:
            del self._limits[pid]
            return False
        used_s = (stat.utime + stat.stime) / os.sysconf("SC_CLK_TCK")
        return used_s >= LEAST_S and used_s + self._lost_s > limit  # an idle shell has not used the time of its children

    def close(self) -> None:
        """Stop watching. Idempotent."""
        self.timed.close()
        self._stop_counting()

    def _stop_counting(self) -> None:
        self._is_closed = True
        while self._early:
            self._early.pop().close()
        while self._counters:
            self._counters.pop()[1].close()


def _threads(pid: int) -> set[int]:
    with contextlib.suppress(*_EXITED):
        return set(procfs.threads(pid))
    return set()
