"""The keeper's side of post-copy: control the pager that fetches the guest's memory, and show its progress in the status row."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mig import wire
from mig.criu import features
from mig.errors import MigError
from mig.memory.pager.link import PagerLink
from mig.messages.migration import MemorySource
from mig.messages.pager import All
from mig.model import GuestState

log = logging.getLogger(__name__)


class LazyMemory:
    """The guest memory that arrives by post-copy. Without a pager all memory is in the images, and every method returns at once.

    ``source`` is the page server named in the prepare message. ``row`` is kept up to date until ``over`` is set. ``whole`` is called
    once, when the guest runs and all its memory has arrived. ``no_pager`` says why the pager could not be started.
    """

    def __init__(self, source: dict[str, Any], row: GuestState, over: asyncio.Event, whole: Callable[[All], None]) -> None:
        self.source = MemorySource.from_map(source) if source else None
        self.row, self.over, self.whole = row, over, whole
        self.no_pager = ""
        self.must_install = False
        """Whether the guest may run only once the pager has installed all pages and closed its userfaultfds."""
        self._pager: PagerLink | None = None
        self._filled = False  # all of it was fetched before GO
        self._reported_complete = False

    def start(self, images: Path, cell: Path) -> None:
        """Start the pager. :meth:`wait_for_pager` must follow."""
        if not self.source:
            return
        able = features.probe()
        if not (able.lazy_pages and able.uffd):
            self.no_pager = "userfaultfd or CRIU's lazy restore is missing there"
            return
        self._pager = PagerLink.start(self.source, images, cell)

    def wait_for_pager(self) -> None:
        """Block until the pager is ready. If it has failed, ``no_pager`` is set and the source sends all memory in the images."""
        if self._pager is None:
            return
        try:
            self._pager.wait_until_connected()
        except MigError as e:
            self._pager, self.no_pager = None, e.message
            log.warning("no pager: %s", e.message)

    async def lay_out(self, memory: Any, lost: Callable[[str], None]) -> bool:
        """Tell the pager which memory the images lack, and return False if they lack none. ``lost`` is called if it can never arrive."""
        if self._pager is None:
            if memory:
                raise wire.WireError("the images lack memory, and there is no pager")
            return False
        if memory is None:
            self._pager.close()
            self._pager = None
            return False
        await self._pager.layout(memory, lost, self.news)
        return True

    async def restored(self) -> None:
        """Wait until the pager has taken over the page faults of the restored processes."""
        if self._pager is not None:
            await self._pager.restored()

    @property
    def expects_fill(self) -> bool:
        """Whether the source will ask for :meth:`fill`."""
        return self.source is not None and self.source.mode == "pre-copy-only"

    async def fill(self, word: asyncio.Future[Any]) -> bool:
        """Fetch all memory before the guest resumes. Return False if the source's next message, ``word``, arrives first."""
        if self._pager is not None:
            await self._pager.push()
            whole: asyncio.Future[Any] = asyncio.ensure_future((self._pager.arrived if self.must_install else self._pager.whole).wait())
            try:
                await asyncio.wait({word, whole}, return_when=asyncio.FIRST_COMPLETED)
                if not whole.done():
                    return False
            finally:
                whole.cancel()
        self._filled = True
        return True

    async def push(self) -> None:
        """Start fetching the remaining memory in the background, unless :meth:`fill` has fetched it."""
        if self._pager is not None and not self._filled:
            await self._pager.push()

    def news(self) -> None:
        """Copy the pager's progress to the status row, and call ``whole`` once all memory has arrived."""
        if self._pager is None or self.over.is_set() or not self.row.host_pid:
            return
        self.row.arriving, self.row.waiting_s = self._pager.missing, round(self._pager.silent, 1)
        self.row.waiting_for = self.source.name if self.source and self._pager.silent else ""
        if (figures := self._pager.report) and not self._reported_complete and self.row.state in ("running", "stopped", "moving"):
            self._reported_complete = True
            self.whole(figures)

    @property
    def lacks_memory(self) -> bool:
        """Whether pages cannot be installed for now, because this node or the guest's cgroup is out of memory."""
        return self._pager is not None and self._pager.lacks_memory

    @property
    def done(self) -> bool:
        """Whether all pages have been installed in the guest."""
        return self._pager is None or self._pager.arrived.is_set()

    async def wait(self, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds (0: forever) for all pages to be installed, and return whether they are."""
        if self._pager is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._pager.arrived.wait(), timeout or None)
        return self.done

    def close(self) -> None:
        """Stop the pager. All processes of the cell must have exited. Idempotent."""
        if self._pager is not None:
            self._pager.close()
