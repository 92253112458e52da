"""Home's wait for the outcome of a move whose source is a keeper, which may die without reporting it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from mig import timeouts
from mig.agent.keeper_link import KeeperLink
from mig.agent.lifecycle import Life
from mig.agent.move.order import MoveOrder
from mig.errors import OutcomeUnknown
from mig.messages import departure

_CHECK_S = 1.0
"""Seconds between two checks of how long the source has been silent."""


class HopWatch:
    """The pending outcome of one move from the keeper ``source``."""

    def __init__(self, source: KeeperLink, order: MoveOrder) -> None:
        self.source, self._order = source, order
        self.unconfirmed: list[str] | None = None
        """See :class:`mig.messages.migration.Go`."""
        self._answer: asyncio.Future[departure.Moved] = asyncio.get_running_loop().create_future()

    @property
    def is_answered(self) -> bool:
        return self._answer.done()

    def answer(self, outcome: departure.Moved) -> None:
        """Set the outcome; the first one counts."""
        if not self._answer.done():
            self._answer.set_result(outcome)

    async def wait(self, life: Callable[[], Life]) -> departure.Moved:
        """Return the outcome.  A silent source counts as success once the new keeper has reported the guest's arrival."""
        o = self._order
        while not (await asyncio.wait([self._answer], timeout=_CHECK_S))[0] and not self._answer.done():
            if life().epoch > self.source.epoch and self.source.silent_s > timeouts.SILENCE():
                return departure.Moved(ok=True)
            if life().is_host_dead and self.source.silent_s > timeouts.DOUBT():
                why = f"{o.comm} ({o.pid}): {o.here} stopped responding during the move to {o.to.name}; it may still be on {o.here}"
                await o.answer(OutcomeUnknown(why, hint=f"bring {o.here} or its network back; mosps shows its state"), {})
        return self._answer.result()
