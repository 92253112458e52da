"""Background tasks of one owner: none is lost to the garbage collector, none fails unheard, all end with their owner; and the beat in
which regular work is done."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, overload

log = logging.getLogger(__name__)

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")

_PHASE = random.random()
"""Of a second: several daemons on one machine, as in the lab, do not all wake at once."""


def until_beat(now: float, interval: float) -> float:
    """Seconds from ``now`` to the next multiple of ``interval`` that is not just ahead."""
    rest = interval - now % interval
    return rest if rest > interval / 8 else rest + interval


async def beat(interval: float) -> None:
    """Sleep for about ``interval``, until one of its multiples: parts that look equally often, or half as often, look in one awakening of
    the process.  At rest, awakenings are most of what a daemon costs."""
    await asyncio.sleep(until_beat(asyncio.get_running_loop().time() + _PHASE, interval))


@overload
async def all_of(a: Awaitable[A], b: Awaitable[B], /) -> tuple[A, B]: ...
@overload
async def all_of(a: Awaitable[A], b: Awaitable[B], c: Awaitable[C], /) -> tuple[A, B, C]: ...
async def all_of(*work: Awaitable[Any]) -> tuple[Any, ...]:
    """Their results.  If one fails, that is raised when the others have ended, too: who undoes what they have done must not meet them."""
    results = await asyncio.gather(*work, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return tuple(results)


async def lasting(part: Callable[[], Awaitable[None]], again_s: float = 5.0) -> None:
    """Run a part that never ends by itself.  When it fails for a mistake or for what it found, it begins anew: the others need not end."""
    while True:
        try:
            await part()
        except Exception:
            log.exception("%s failed, and begins anew in %g s", getattr(part, "__qualname__", part), again_s)
        await asyncio.sleep(again_s)


class Tasks:
    """A set of running tasks; ``spawn`` needs a running loop.  ``on_error`` is called with the exception of a task that fails."""

    def __init__(self, on_error: Callable[[BaseException], None] | None = None) -> None:
        self._on_error = on_error
        self._running: set[asyncio.Task[Any]] = set()

    def spawn(self, work: Awaitable[Any]) -> asyncio.Future[Any]:
        """Run ``work`` beside the caller; an exception that it raises is logged."""
        t = asyncio.ensure_future(work)
        self._running.add(t)
        t.add_done_callback(self._done)
        return t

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
