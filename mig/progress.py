"""Timeouts that restart on progress, so that a helper which is using CPU time does not time out on a slow machine."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable

from mig.kernel import procfs

MOST = 15.0
"""The overall deadline, as a multiple of the timeout. It applies despite progress, because a livelock also uses CPU time."""
LOOK = 0.5
"""Seconds between two checks for progress."""


class Standstill:
    """Decides when a wait has timed out: after ``limit`` seconds without progress, or after ``most`` times ``limit`` in all."""

    def __init__(self, now: float, limit: float, most: float = MOST) -> None:
        self._limit, self._end, self._last, self._done = limit, now + most * limit, now, 0.0

    def over(self, now: float, done: float) -> bool:
        """Return whether the wait has timed out at ``now``. ``done`` is a counter that grows with progress."""
        if done > self._done:
            self._done, self._last = done, now
        return now - self._last >= self._limit or now >= self._end


def used(pid: int) -> float:
    """Return the CPU seconds of a process and its descendants, or 0 if it has exited."""
    with contextlib.suppress(ProcessLookupError):
        return procfs.cpu_s(pid)
    return 0.0


async def of[T](
    work: Awaitable[T], done: Callable[[], float], limit: float, *, most: float = MOST, tell: Callable[[], None] = lambda: None
) -> T:
    """Await ``work`` for as long as the counter ``done`` grows at least every ``limit`` seconds, but at most ``most`` times ``limit``.

    ``tell`` is called as a keepalive, a few times per ``limit``. On a timeout, ``work`` is cancelled and ``TimeoutError`` is raised.
    """
    task = asyncio.ensure_future(work)
    still = Standstill(time.monotonic(), limit, most)
    told = time.monotonic()
    try:
        while not (await asyncio.wait({task}, timeout=min(LOOK, limit / 4)))[0]:
            now = time.monotonic()
            if still.over(now, done()):
                raise TimeoutError(f"no progress for {limit:g} s")
            if now - told >= limit / 3:
                told = now
                tell()
    finally:
        if not task.done():
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
    return task.result()
