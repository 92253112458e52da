"""Account at home for the data of connections that a guest has closed before a move, which its earlier cells still send."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable

from mig import losses, timeouts

_KILLED_S = 1.0


class LeftBehind:
    """The unacknowledged bytes in each earlier cell. ``doubt`` takes the message about those that may be lost."""

    def __init__(self, doubt: Callable[[str], None]) -> None:
        self._doubt = doubt
        self._sizes: dict[int, int] = {}  # by epoch
        self._unknown: dict[int, float] = {}
        """When each older keeper that is still sending will give up, by epoch."""
        self._changed = asyncio.Event()

    def __bool__(self) -> bool:
        return bool(self._unknown) or any(self._sizes.values())

    def note(self, epoch: int, size: int | None) -> None:
        """Note that the cell of ``epoch`` has ``size`` bytes left. None stands for an older keeper, which does not tell."""
        self._unknown.pop(epoch, None)
        if size is None:
            self._unknown[epoch] = time.monotonic() + timeouts.LAST_WORDS()
        elif size != self._sizes.get(epoch, 0):
            self._sizes[epoch] = size
            self._changed.set()

    def on_keeper_closed(self, epoch: int) -> None:
        """Report the rest in the cell of ``epoch``. An older keeper that exits before its timeout is taken to have delivered all."""
        if time.monotonic() < self._unknown.get(epoch, 0):
            del self._unknown[epoch]
        self.give_up(epoch)

    def give_up(self, epoch: int | None = None) -> None:
        """Report the rest in the cell of ``epoch``, or else in all cells, which will send no more."""
        if size := sum(self._sizes.pop(each) for each in list(self._sizes) if epoch in (None, each)):
            self._doubt(f"up to {size} bytes of connections that it had closed before a move were not delivered; {losses.RUN_AGAIN}")
        if [self._unknown.pop(each) for each in list(self._unknown) if epoch in (None, each)]:
            self._doubt(f"the last data of connections that it had closed before a move may not have been delivered; {losses.RUN_AGAIN}")
        self._changed.set()

    async def wait(self, *, is_killed: bool) -> None:
        """Wait until all is delivered or the peers stall. The wait for a guest that ``is_killed`` is brief."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_KILLED_S if is_killed else None):
                while self:
                    self._changed.clear()
                    async with asyncio.timeout(timeouts.STALLED_PEER()):
                        await self._changed.wait()
