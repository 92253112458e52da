"""The carrier that keeps memory out of the pause: hidden from the dump, served and pushed by a page source after the resume.

With ``mode`` ``pre-copy`` and ``pre-copy-only`` pages are also sent before the freeze; with the second the rest is fetched in the pause
(:attr:`LazyMemory.to_the_end`), by the same page source and pager.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from mig import progress, timeouts
from mig.criu import hide_memory
from mig.memory.source.carrier import Moved
from mig.memory.source.page_source import PageSource
from mig.memory.source.rounds import MAX_ROUNDS
from mig.messages.dump_helper import Dumped, Memory
from mig.messages.migration import MemorySource
from mig.messages.page_source import Rounds
from mig.model import NodeInfo

Members = Callable[[], dict[int, int]]


class LazyMemory:
    """One move's.  ``members``: gives the processes whose memory is hidden, as this node sees them, to their numbers in the images."""

    runs_on = False
    """Whether the processes go on here."""

    def __init__(self, node: NodeInfo, members: Members, *, mode: str = "post-copy", why: str = "", limit_bps: int = 0) -> None:
        self.mode, self.why = mode, why
        self.node, self.members, self.limit_bps = node, members, limit_bps
        self.pids = members()
        self.source: PageSource | None = None
        self.places: dict[int, int] | None = None  # once frozen: index by pid
        self.processes: list[tuple[int, int, list[tuple[int, int]]]] = []
        self.moved = Moved()

    @property
    def to_the_end(self) -> bool:
        """Whether the destination must have everything before the commit."""
        return self.mode == "pre-copy-only"

    async def prepare(self) -> MemorySource:
        """Start the page source; the destination's pager connects to it while it prepares."""
        self.source = PageSource(self.node.addr, self.node.id)
        return self.source.told(self.node.name, self.mode)

    async def precopy(self) -> Moved:
        """Rounds of pages into the destination's store."""
        assert self.source is not None
        if self.mode != "post-copy":
            ranges = await asyncio.gather(*(asyncio.to_thread(_hideable, p) for p in self.pids))
            processes = [(i, p, r) for i, (p, r) in enumerate(zip(self.pids, ranges, strict=True)) if r]
            done = await self.source.rounds(
                Rounds(
                    processes=processes, limit_bps=self.limit_bps, max_rounds=MAX_ROUNDS, to_the_end=self.to_the_end,
                    wait_s=timeouts.ROUNDS() if self.runs_on else 0.0,
                )
            )  # fmt: skip
            self.moved = Moved(bytes=done.wire, rounds=done.rounds)
            if not self.moved.rounds:
                self.mode, self.why = self.mode if self.to_the_end else "post-copy", done.why
        return self.moved

    def ahead(self) -> float:
        """CPU seconds of the page source; where somebody has set a low limit, time passes as it should."""
        assert self.source is not None
        return time.monotonic() if self.limit_bps else progress.used(self.source.pid)

    async def frozen(self) -> None:
        """Hold on to the address spaces: members that have ended meanwhile are left out, those born meanwhile are there."""
        assert self.source is not None
        self.pids |= self.members()
        self.places = self.source.open(list(self.pids))

    def dump_options(self) -> Memory:
        """Hide these processes' memory."""
        return Memory(mode="hidden", pids=[inside for pid, inside in self.pids.items() if self.places is None or pid in self.places])

    async def dumped(self, result: Dumped) -> None:
        """From now on it is served: the restore may touch pages already."""
        assert self.source is not None
        hidden = dict(result.hidden)
        assert self.places is not None
        self.processes = [(index, self.pids[pid], hidden[self.pids[pid]]) for pid, index in self.places.items()]
        await self.source.layout({pid: hidden[self.pids[pid]] for pid in self.places}, runs_on=self.runs_on)

    def lacking(self) -> list[Any]:
        """As :meth:`Carrier.lacking`."""
        return self.processes

    async def serve(self) -> Moved:
        """Until the destination has everything; returns what was sent after the freeze.

        Raises :class:`mig.memory.source.page_source.SourceLost`.
        """
        assert self.source is not None
        return Moved(bytes=(await self.source.all()).bytes)

    async def close(self) -> None:
        """End the page source."""
        if self.source is not None:
            self.source.close()


class Checkpointed(LazyMemory):
    """That of a checkpoint: what was written since the last round is copied in the pause."""

    runs_on = True

    def __init__(self, node: NodeInfo, members: Members, *, mode: str = "", why: str = "", limit_bps: int = 0) -> None:
        super().__init__(node, members, mode="pre-copy", why=why, limit_bps=limit_bps)

    async def frozen(self) -> None:
        """As :meth:`LazyMemory.frozen`; the copying begins."""
        await super().frozen()
        assert self.source is not None
        await self.source.standing()


def _hideable(pid: int) -> list[tuple[int, int]]:
    try:
        return [(a.mapping.start, a.mapping.end) for a in hide_memory.read_areas(pid) if a.hidden]
    except ProcessLookupError:
        return []
