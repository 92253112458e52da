"""asyncio utilities: supervised background tasks, and periodic timers that share wakeups."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, overload

from mig import losses

log = logging.getLogger(__name__)


POLL_S = 0.2
"""The interval of the frequent checks in agents and keepers. Those with multiples of it share their wakeups."""
_SCAN_SHARE, _MAX_STRETCH = 0.01, 5
"""The share of a CPU that one periodic scan may use, and the most intervals that may pass between its runs."""
_RESTART_S = 1.0
_PHASE = random.random()
"""A random offset of up to a second, so that several daemons on one machine, as in the lab, do not wake at once."""


def until_beat(now: float, interval: float) -> float:
    """Return the seconds from ``now`` to the next multiple of ``interval``, skipping one that is less than an eighth of the interval
    away.
    """
    rest = interval - now % interval
    return rest if rest > interval / 8 else rest + interval


def next_beat(interval: float, *, after_s: float = 0.0) -> float:
    """Return the seconds until the :func:`beat` that is nearest to ``after_s`` seconds from now, but at least until the next one."""
    return until_beat(asyncio.get_running_loop().time() + _PHASE, interval) + interval * max(0, round(after_s / interval) - 1)


async def beat(interval: float) -> None:
    """Sleep until the next multiple of ``interval``, so that periodic tasks share one wakeup. Wakeups are most of an idle daemon's cost."""
    await asyncio.sleep(next_beat(interval))


@contextlib.asynccontextmanager
async def paced(interval: float) -> AsyncIterator[None]:
    """Run one round of a periodic scan, then sleep until the next :func:`beat`, or a later one if the round was expensive.

    At a fixed rate, the scans of a slow or crowded machine would saturate the event loop, and its peers would suspect it.
    """
    began = time.process_time()
    yield
    for _ in range(min(_MAX_STRETCH, 1 + int((time.process_time() - began) / _SCAN_SHARE / interval))):
        await beat(interval)


async def poll(condition: Callable[[], object], interval: float, event: asyncio.Event | None = None) -> None:
    """Wait until ``condition`` holds at a :func:`beat`, or until ``event`` is set, which it is afterwards. Raises what ``condition`` does.

    The checks are plain timer callbacks, which cost a fraction of resuming a task.
    """
    loop, done, errors = asyncio.get_running_loop(), event or asyncio.Event(), list[Exception]()
    timer: asyncio.TimerHandle

    def schedule() -> asyncio.TimerHandle:
        return loop.call_later(next_beat(interval), check)

    def check() -> None:
        nonlocal timer
        try:
            if not done.is_set() and not condition():
                timer = schedule()
                return
        except Exception as e:
            errors.append(e)
        done.set()

    timer = schedule()
    try:
        await done.wait()
    finally:
        timer.cancel()
    if errors:
        raise errors[0]


@overload
async def all_of[A, B](a: Awaitable[A], b: Awaitable[B], /) -> tuple[A, B]: ...
@overload
async def all_of[A, B, C](a: Awaitable[A], b: Awaitable[B], c: Awaitable[C], /) -> tuple[A, B, C]: ...
@overload
async def all_of[A](*work: Awaitable[A]) -> tuple[A, ...]: ...
async def all_of(*work: Awaitable[Any]) -> tuple[Any, ...]:
    """Await all of ``work`` and return the results. An exception is raised only after all have finished, so cleanup cannot race with
    them.
    """
    results = await asyncio.gather(*work, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return tuple(results)


async def lasting(part: Callable[[], Awaitable[None]], again_s: float = 5.0) -> None:
    """Run the endless loop ``part``. If it raises, log the exception and restart it after ``again_s`` seconds, so that other loops
    survive.
    """
    while True:
        try:
            await part()
        except Exception as e:
            log.exception("%s failed, and restarts in %g s", getattr(part, "__qualname__", part), again_s)
            losses.warn_unhandled(e)
        await asyncio.sleep(again_s)


class Tasks:
    """Owns background tasks: keeps them from garbage collection, logs their exceptions, and cancels them together.

    ``spawn`` needs a running loop. ``on_error`` is called with the exception of each task that fails; None if the guest's user need
    not know.
    """

    def __init__(self, on_error: Callable[[BaseException], None] | None = losses.warn_unhandled) -> None:
        self._on_error = on_error
        self._running: set[asyncio.Task[Any]] = set()

    def spawn(self, work: Awaitable[Any]) -> asyncio.Future[Any]:
        """Run ``work`` in the background, and log any exception that it raises."""
        t = asyncio.ensure_future(work)
        self._running.add(t)
        t.add_done_callback(self._done)
        return t

    def supervise(self, part: Callable[[], Awaitable[None]]) -> asyncio.Future[None]:
        """Run ``part`` like :meth:`spawn`, and restart it a second after each exception, until it returns.

        ``on_error`` gets only the first, so that a lasting cause does not flood the events.
        """

        async def run() -> None:
            for failures in itertools.count():
                try:
                    return await part()
                except Exception as e:
                    log.exception("a background task failed, and restarts")
                    if not failures and self._on_error is not None:
                        self._on_error(e)
                await asyncio.sleep(_RESTART_S)

        return self.spawn(run())

    def _done(self, t: asyncio.Task[Any]) -> None:
        self._running.discard(t)
        if not t.cancelled() and (error := t.exception()) is not None:
            log.error("a background task failed", exc_info=error)
            if self._on_error is not None:
                self._on_error(error)

    def cancel(self) -> None:
        """Cancel all but the task that calls this."""
        for t in list(self._running):
            if t is not asyncio.current_task():
                t.cancel()
