"""Tells home that a guest's root wants a signal at its parent's death. The kernel knows only the placeholder that is its parent here."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

from mig.cell.guest import Guest
from mig.cell.resources import local_calls
from mig.messages.children import ParentDeathSignal
from mig.messages.message import Message

_PAUSE_S = 0.02
"""The least seconds between two checks, for a guest whose children all ask for such a signal."""
_TOO_MANY = (
    "its processes have called PR_SET_PDEATHSIG too often to check each call, so it may not get the signal that it wants at its parent's "
    "exit; if it must end with its parent, run it without moves or checkpoints"
)


class DeathSignals:
    """The requests for a parent-death signal in ``cgroup``. The constructor blocks while another process closes a tracepoint."""

    def __init__(self, cgroup: Path, on_failure: local_calls.OnFailure) -> None:
        self._calls = local_calls.record_parent_death_signals(cgroup, on_failure)
        self._unreported: list[int] = []
        self._latest: int | None = None
        self._has_warned = False
        self._due, self._in_order = asyncio.Event(), asyncio.Lock()

    async def report(self, guest: Guest, tell: Callable[[Message], Awaitable[None]]) -> None:
        """Report the requests of the guest's root, until cancelled."""
        while self._calls is not None:
            await local_calls.wait_for_hit(self._calls, wake=self._due)
            await self.flush(guest, tell)
            await asyncio.sleep(_PAUSE_S)

    async def flush(self, guest: Guest, tell: Callable[[Message], Awaitable[None]]) -> None:
        """Report the requests so far."""
        async with self._in_order:
            self._collect(guest)
            self._due.clear()
            own, self._unreported = self._unreported, []
            for sig in dict.fromkeys(own[:1] + own[-1:]):  # the first may be the restore's, at which home cancels the deputy's
                await tell(ParentDeathSignal(sig=sig))

    def latest(self, guest: Guest, known: int = 0) -> int:
        """Return the signal that the guest's root wants now, or 0. ``known`` is the result if it has made no request here."""
        self._collect(guest)
        return known if self._latest is None else self._latest

    def _collect(self, guest: Guest) -> None:
        samples, is_overrun = self._calls.take() if self._calls is not None else ([], False)
        if own := [s.values[0] for s in samples if s.pid == guest.pid and guest.has_root and 0 <= s.values[0] < signal.NSIG]:
            self._unreported, self._latest = self._unreported + own, own[-1]
            self._due.set()
        if is_overrun and not self._has_warned:
            self._has_warned = True
            guest.warnings.append(_TOO_MANY)

    def close(self) -> None:
        """Stop recording. Idempotent."""
        if self._calls is not None:
            self._calls.close()
