"""Predicts jobs that finish faster than a remote start would take, such as the compilers of ``make CC="mosrun -b cc"``.

The prediction is based on the program's most recent runs. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

SHORT = 1.0
"""Run time in seconds up to which a job is not worth starting elsewhere."""
IN_A_ROW = 3
"""Consecutive short runs after which a program's next run is predicted to be short."""
MOST = 1000
"""Maximum number of programs whose history is kept."""


class _Run(NamedTuple):
    pid: int
    start: int
    at: float


class ShortJobs:
    """The history of short runs on this node, by user and program name."""

    def __init__(self, runs: Callable[[int, int], bool]) -> None:
        """``runs`` tests whether the process with a given PID and start time is still running."""
        self._runs = runs
        self._under_way: dict[tuple[int, str], list[_Run]] = {}
        self._in_a_row: dict[tuple[int, str], int] = {}

    def begins(self, now: float, uid: int, program: str, pid: int, start: int) -> bool:
        """Record the start of a run of ``program``, and return whether it is predicted to be short."""
        who = uid, program
        row, left = self._in_a_row.pop(who, 0), []
        for run in self._under_way.pop(who, ()):
            if self._runs(run.pid, run.start):
                left.append(run)
                if now - run.at > SHORT:
                    row = 0
            elif now - run.at <= SHORT:
                row += 1
        self._in_a_row[who], self._under_way[who] = row, [*left, _Run(pid, start, now)]
        while len(self._in_a_row) > MOST:  # the one that was started least recently
            oldest = next(iter(self._in_a_row))
            del self._in_a_row[oldest], self._under_way[oldest]
        return row >= IN_A_ROW
