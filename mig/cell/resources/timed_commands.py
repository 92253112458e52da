"""Warn when ``time`` reports on a command that began before the guest's arrival, at which all CPU time restarts from zero.

time(1) gets it from wait4(2), and bash is exempt from the warning of :mod:`mig.cell.resources.cpu_clocks`.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from mig.cell.resources import local_calls
from mig.kernel import procfs
from mig.kernel.tracepoints import Recorder


class TimedCommands:
    """Detects time(1), and bash's keyword ``time``, among the processes that arrive.

    bash reads its children's usage once before and once after a timed command. So a shell that exits after an odd number of readings
    has made the first one elsewhere, or has run ``times``, whose result is wrong too.
    """

    def __init__(self) -> None:
        self._recorder: Recorder | None = None
        self._readings: dict[int, int] = {}  # by the host PID of each shell
        self._has_found = False

    def prepare(self, cgroup: Path, on_failure: local_calls.OnFailure) -> None:
        """Record the readings in ``cgroup``, before the guest runs. Blocks."""
        self._recorder = local_calls.record_children_usage(cgroup, on_failure)

    def watch(self, pids: Iterable[int]) -> None:
        """Note the processes that have arrived, before they run."""
        programs = {pid: procfs.program(pid) for pid in pids} if self._recorder is not None else {}
        self._has_found = "time" in programs.values()
        self._readings = {pid: 0 for pid, program in programs.items() if program == "bash"}

    def take(self) -> bool:
        """Return, once, whether such a command has been found."""
        exited = [pid for pid in self._readings if procfs.state(pid) in (None, "Z")]  # first, so that all their readings are taken
        samples, is_overrun = self._recorder.take() if self._recorder is not None else ([], False)
        for sample in samples:
            if sample.pid in self._readings:
                self._readings[sample.pid] += 1
        is_odd = [self._readings.pop(pid) % 2 for pid in exited]
        has_found, self._has_found = self._has_found or (any(is_odd) and not is_overrun), False
        if has_found or is_overrun or not self._readings:
            self.close()
        return has_found

    def close(self) -> None:
        """Stop recording. Idempotent."""
        self._readings = {}
        if self._recorder is not None:
            self._recorder.close()
        self._recorder = None
