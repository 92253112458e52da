"""Tell the user when a guest depends on its CPU time, which restarts from zero at each arrival because no system call sets it.

A reading is only an event: many runtimes and compilers take one for statistics that they never show.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import resource
import time
from collections.abc import Iterable
from pathlib import Path

from mig.cell.resources.local_calls import NOT_CRIU, OnFailure
from mig.cell.resources.timed_commands import TimedCommands
from mig.kernel import procfs
from mig.kernel.tracepoints import Counter, Recorder
from mig.messages.home import Notice

LEAST_S = 1.0
"""The lost CPU time from which a guest is watched."""
_MOST_PROCESSES = 16
_READINGS = {
    "clock_gettime": f"which_clock == {time.CLOCK_PROCESS_CPUTIME_ID}", "getrusage": f"who == {resource.RUSAGE_SELF}", "times": "tbuf != 0",
}  # fmt: skip
_LIMIT = re.compile(r"^Max cpu time +(\d+)", re.M)


class CpuClocks:
    """Watches the processes that arrive on ``node``.

    Opening an event can block, so none is opened in the pause. Those of the whole cgroup, which cost more, serve until each process has
    its own.
    """

    def __init__(self, node: str, on_failure: OnFailure) -> None:
        self._node, self._on_failure = node, on_failure
        self._lost_s, self._what = 0.0, ""
        self._pids: list[int] = []
        self._limits: dict[int, int] = {}
        self._early: list[Recorder] = []
        self._counters: list[Counter] = []
        self._has_read = self._is_closed = False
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

    async def watch(self, pids: Iterable[int], lost_s: float) -> None:
        """Watch the running processes ``pids``, which had together used ``lost_s`` seconds when they arrived."""
        if lost_s < LEAST_S:
            return
        self._lost_s, self._what = lost_s, f"restarted from zero on {self._node}, after the job had used {lost_s:.0f} s"
        self._pids = sorted(pids)
        await asyncio.to_thread(self._count)
        self._check_early()
        while self._early:
            self._early.pop().close()

    def _count(self) -> None:
        for pid in self._pids:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if limit := _LIMIT.search(Path(f"/proc/{pid}/limits").read_text()):
                    self._limits[pid] = int(limit[1])
        try:
            for call, condition in _READINGS.items():
                counter = Counter(f"syscalls/sys_enter_{call}", condition, threads=self._pids[:_MOST_PROCESSES], inherits=False)
                self._counters.append(counter)
                if self._is_closed:
                    counter.close()
        except OSError as e:
            self._on_failure(e)

    def _check_early(self) -> None:
        for samples, is_overrun in (recorder.take() for recorder in self._early if self._pids):
            self._has_read |= is_overrun or any(sample.pid in self._pids for sample in samples)

    def take(self) -> list[Notice]:
        """Return the notices that have become due. Each is returned once."""
        notices = []
        self._check_early()
        if not self._is_closed and (self._has_read or any(counter.read() for counter in self._counters)):
            self._stop_counting()
            notices.append(Notice(kind="cpu time", text=f"it has read its CPU time, which {self._what}; mosps has the total"))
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
            self._counters.pop().close()
