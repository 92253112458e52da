"""Run sync(2) at home for a guest that has called it on a host (:mod:`mig.cell.resources.sync_calls`)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable


class DiskSync:
    """The syncs of one guest. All requests during one are served by the next."""

    def __init__(self) -> None:
        self._is_wanted = False
        self._task: asyncio.Task[None] | None = None

    def request(self) -> None:
        """Begin a sync in the background."""
        self._is_wanted = True
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while self._is_wanted:
            self._is_wanted = False
            await asyncio.to_thread(os.sync)

    @property
    def is_used(self) -> bool:
        """Whether any sync was requested."""
        return self._task is not None

    async def wait(self) -> None:
        """Wait until all requested syncs have ended."""
        if self._task is not None:
            await asyncio.shield(self._task)

    async def confirm(self, reply: Callable[[], object]) -> None:
        """Call ``reply`` when all requested syncs have ended."""
        try:
            await self.wait()
        finally:  # else the guest would wait for ever
            reply()
