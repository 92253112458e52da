"""Waits for the deputies of the children whose PIDs the guest is about to tell (:mod:`mig.cell.children.pid_barrier`)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from mig import timeouts
from mig.agent.children.deputies import ChildDeputies
from mig.agent.deputy_handle import DeputyHandle
from mig.messages.children import STALE_PID

_RETRY_S = 0.005


class AwaitedDeputies:
    """``update`` makes one pass over ``deputies``, and ``warn`` takes a warning to print when the guest exits."""

    def __init__(
        self, root: DeputyHandle, deputies: ChildDeputies, update: Callable[[], Awaitable[None]], warn: Callable[[str], None]
    ) -> None:
        self._root, self._deputies, self._update, self._warn = root, deputies, update, warn
        self._has_given_up = False

    async def wait(self, pids: list[int]) -> None:
        """Return when each of these processes has its deputy or has exited, or else with a warning.

        One pass is not enough: the deputy that must create another may be busy, or the original of a parent not yet reaped.
        """
        while self._root.has_originals and self._deputies.lacking(pids):  # no deputy is created until the tree's memory has arrived
            await asyncio.sleep(4 * _RETRY_S)
        deadline = time.monotonic() + timeouts.DEPUTY()
        await self._update()
        while self._deputies.lacking(pids) and self._root.link is not None and not self._has_given_up:
            if time.monotonic() > deadline:
                self._has_given_up = True
                self._warn(STALE_PID.format("its deputy could not be created in time"))
            else:
                await asyncio.sleep(_RETRY_S)
                await self._update()
