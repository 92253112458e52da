"""Tells home that a guest's root wants a signal at its parent's death. The kernel knows only the placeholder that is its parent here."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from mig.cell.resources import local_calls
from mig.kernel.tracepoints import Recorder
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
        if own := [sample for sample in samples if sample.pid == root]:
            await tell(ParentDeathSignal(sig=own[-1].values[0]))
        await asyncio.sleep(_PAUSE_S)
