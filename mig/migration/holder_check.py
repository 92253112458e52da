"""Schedule a move's last search for outside holders (:mod:`mig.inspect.late_holders`) beside the restore.

On a busy node the search can take longer than that. The guest then does not wait for it, and a finding becomes a loss.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from mig import losses, timeouts
from mig.errors import MoveFailed
from mig.faults import Fault, reach
from mig.inspect.late_holders import LateHolders
from mig.messages.home import Notice

_FAILED = "home could not verify that no other process has begun to share its files during its move ({!r})"


class HolderCheck:
    """The last search of one move. ``search`` updates ``holders``."""

    def __init__(self, holders: LateHolders, search: Callable[[], Awaitable[None]]) -> None:
        self._holders, self._search = holders, search
        self._last: asyncio.Future[Exception | None] | None = None

    def begin(self) -> None:
        """Start the search. The tree must be frozen."""
        self._last = asyncio.ensure_future(self._run())

    async def _run(self) -> Exception | None:
        try:
            await reach(Fault.BEFORE_LAST_SEARCH)
            await self._search()
        except Exception as e:  # whatever it is, a committed move must be concluded
            return e
        return None

    def verify(self) -> None:
        """Before the commit, raise :class:`MoveFailed` if the search has failed."""
        if self._last is not None and self._last.done() and (error := self._last.result()) is not None:
            raise MoveFailed(_FAILED.format(error), hint="try again") from error

    async def notices(self) -> list[Notice]:
        """After the commit, wait for the search, which needs the frozen original. Return what the guest's user must be told."""
        try:
            error = await asyncio.wait_for(self._last, timeouts.FACTS()) if self._last is not None else None
        except TimeoutError as e:
            error = e
        if error is not None:
            return [Notice(kind="error", text=f"{_FAILED.format(error)}; {losses.RUN_AGAIN}", prints=True)]
        texts = (f"it was found too late to stop its move that {what}; {losses.RUN_AGAIN}" for what in self._holders.unwatched)
        return [Notice(kind="error", text=text, unreliable=True) for text in texts]

    def close(self) -> None:
        """Stop waiting for the search. Idempotent."""
        if self._last is not None:
            self._last.cancel()
