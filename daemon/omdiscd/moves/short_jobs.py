"""Jobs that are over at once, as the compilers of ``make CC="mosrun -b cc"``: a start elsewhere would take longer than they do.

What a program did last tells best what it will do.  From plain data, time, and whether a process still runs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

SHORT = 1.0
"""Seconds: what has ended by then was not worth sending."""
IN_A_ROW = 3
"""So many of the last runs that are known were short."""
MOST = 1000
"""Programs that are remembered."""


class _Run(NamedTuple):
    pid: int
    start: int
    at: float


class Brief:
    """The programs of this node's jobs, each by a name that its user gives it."""

    def __init__(self, runs: Callable[[int, int], bool]) -> None:
        """``runs``: whether the process with this number and start time still does."""
        self._runs = runs
        self._under_way: dict[tuple[int, str], list[_Run]] = {}
        self._in_a_row: dict[tuple[int, str], int] = {}

    def begins(self, now: float, uid: int, program: str, pid: int, start: int) -> bool:
        """Another run of ``program``; whether it will be short."""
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
