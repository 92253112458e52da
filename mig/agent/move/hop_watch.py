"""Home's wait for the end of a move whose source is a keeper, which may die without a word."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from mig import timeouts
from mig.agent.keeper_link import KeeperLink
from mig.agent.move.order import MoveOrder
from mig.errors import OutcomeUnknown
from mig.messages import home

_LOOK_S = 1.0


class HopWatch:
    """One such move."""

    def __init__(self, source: KeeperLink, order: MoveOrder) -> None:
        self.source, self._order = source, order
        self.answer: asyncio.Future[home.Moved] = asyncio.get_running_loop().create_future()

    async def ended(self, arrived: asyncio.Event, dead: Callable[[], bool]) -> home.Moved:
        """What came of it.  ``arrived``: the new keeper has told so; ``dead``: whether the pool has given up the guest's host."""
        o = self._order
        while not (await asyncio.wait([self.answer], timeout=_LOOK_S))[0] and not self.answer.done():
            if arrived.is_set() and self.source.silent_s > timeouts.SILENCE():
                return home.Moved(ok=True)
            if dead() and self.source.silent_s > timeouts.DOUBT():
                why = f"{o.comm} ({o.pid}): {o.here} fell silent while it moved the process to {o.to.name}; it may still be on {o.here}"
                await o.answer(OutcomeUnknown(why, hint=f"bring {o.here} or its network back; mosps shows its state"), {})
        return self.answer.result()
