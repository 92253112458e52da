"""Tells home that a guest's root wants a signal at its parent's death. The kernel knows only the placeholder that is its parent here."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterable

from mig.cell.resources import local_calls
from mig.kernel.tracepoints import Recorder, Sample
from mig.messages.children import ParentDeathSignal
from mig.messages.message import Message

_PAUSE_S = 0.02
"""The least seconds between two checks, for a guest whose children all ask for such a signal."""


async def report(calls: Recorder, root: int, tell: Callable[[Message], Awaitable[None]]) -> None:
    """Report each of the ``calls`` of the process with the host PID ``root``, until cancelled."""
    read_ns = 0
    while True:
        await local_calls.wait_for_hit(calls, read_ns)
        samples = sorted(calls.read(read_ns))
        read_ns = samples[-1].time_ns + 1 if samples else read_ns
        own = _requests(samples, root)
        for sig in dict.fromkeys(own[:1] + own[-1:]):  # the first may be the restore's, at which home cancels the deputy's
            await tell(ParentDeathSignal(sig=sig))
        await asyncio.sleep(_PAUSE_S)


def latest(calls: Recorder | None, root: int, known: int) -> int:
    """Return the signal that the process with the host PID ``root`` wants now, or 0. ``known`` is the one that home has heard of."""
    return [known, *_requests(calls.read() if calls is not None else (), root)][-1]


def _requests(samples: Iterable[Sample], root: int) -> list[int]:
    return [s.values[0] for s in sorted(samples) if s.pid == root and 0 <= s.values[0] < signal.NSIG]
