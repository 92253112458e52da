"""The clock by which the reports of one signal from several deputies are recognized as simultaneous.

A signal has no time stamp, and a deputy, the agent, the network or the keeper may stall between two reports. So this clock stops soon
after a report, until every deputy has reported what it had by then. The keeper gets its reading with each signal.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Collection

from mig.agent.deputy_link import DeputyLink
from mig.kernel import procfs
from mig.tasks import POLL_S, Tasks

_SLACK_S = 0.2
"""How far the clock advances while a report is outstanding."""
_FIRST_POLL_S, _PAUSE_S = 0.002, 0.05
_FLOODED_TICKS = 2
"""The CPU time after which a deputy that is never idle has reported its earlier signals."""


class SignalClock:
    """The signal clock of one guest. ``deputies`` returns the links to all of its deputies."""

    def __init__(self, deputies: Callable[[], Collection[DeputyLink]], tasks: Tasks) -> None:
        self._deputies, self._tasks = deputies, tasks
        self._stopped_s, self._limit = 0.0, math.inf
        self._has_report = False
        self.on_collected: Callable[[], None] = lambda: None
        """Called whenever all deputies have reported what they had at an earlier :meth:`stamp`."""
        self._waiting: list[Callable[[], None]] = []
        self._due: list[Callable[[], None]] = []  # those of the present round

    def stamp(self) -> float:
        """Return the time of a report that has just come. It is coarse, so that the messages of a flood are equal and get merged."""
        now, self._has_report = self._now(), True
        if self._limit == math.inf:
            self._limit = now + _SLACK_S
            self._tasks.spawn(self._settle())
        return round(now, 1)

    def after_others(self, forward: Callable[[], None]) -> None:
        """Call ``forward`` once all deputies have reported the signals that they have now. The order of the calls is kept."""
        self._waiting.append(forward)
        self.stamp()

    @property
    def has_waiting(self) -> bool:
        """Whether a call of :meth:`after_others` is outstanding."""
        return bool(self._waiting or self._due)

    def _now(self) -> float:
        real = time.monotonic()
        self._stopped_s = max(self._stopped_s, real - self._limit)
        return real - self._stopped_s

    async def _settle(self) -> None:
        try:
            while self._has_report:
                self._due, self._waiting, self._has_report = self._waiting, [], False
                try:
                    await self._collect()
                finally:
                    due, self._due = self._due, []
                    for forward in due:
                        forward()
                self.on_collected()
                self._limit = self._now() + _SLACK_S
                await asyncio.sleep(_PAUSE_S + len(self._deputies()) / 2000)
        finally:
            self._now()
            self._limit = math.inf

    async def _collect(self) -> None:
        """Handle the reports of each deputy, until it has been idle once."""
        busy, pause = set(self._deputies()), _FIRST_POLL_S
        first: dict[DeputyLink, int] = {}
        while busy:
            await asyncio.sleep(pause)
            pause = min(POLL_S, 2 * pause)
            busy.intersection_update(self._deputies())
            for deputy in list(busy):
                if has_reported(deputy, first):
                    busy.remove(deputy)


def has_reported(deputy: DeputyLink, first_ticks: dict[DeputyLink, int], mask: int = -1) -> bool:
    """Handle a deputy's reports. Return False if it may yet report a signal in ``mask``, or its death is still to be handled.

    ``first_ticks`` keeps the deputies' CPU times between the calls of one wait.
    """
    if deputy.is_closed or deputy.gone.is_set():
        return True
    ticks = _busy_ticks(deputy.deputy.pid, mask)
    is_dying = procfs.is_dying(deputy.deputy.pid)
    deputy.drain()
    return not is_dying and (ticks is None or ticks >= first_ticks.setdefault(deputy, ticks) + _FLOODED_TICKS)


def _busy_ticks(pid: int, mask: int) -> int | None:
    """Return the CPU time of a deputy in clock ticks, or None if it has no signal in ``mask`` to report, or is stopped."""
    with contextlib.suppress(ProcessLookupError):
        pending, stat = procfs.status(pid).shd_pending, procfs.stat(pid)
        if stat.state in "RD" or (pending & mask and stat.state in "St"):
            return stat.utime + stat.stime
    return None
