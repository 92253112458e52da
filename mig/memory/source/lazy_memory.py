"""The carrier that keeps memory out of the pause: it is hidden from the dump, and a page source sends it after the resume (post-copy).

In the modes ``pre-copy`` and ``pre-copy-only``, pages are also sent before the freeze. In the latter, the same page source and pager
transfer the rest during the pause (:attr:`LazyMemory.to_the_end`).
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
    """The pre-copy and post-copy carrier of one move.

    ``members`` returns the processes whose memory is hidden, as a map from their PIDs on this node to their PIDs in the images.
    """

    runs_on = False
    """Whether the processes resume on this node after the dump, as they do for a checkpoint."""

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
        """Send pre-copy rounds to the destination's page store, unless the mode is post-copy."""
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
        """Return a progress counter: the page source's CPU seconds, or the wall clock if a rate limit makes it idle."""
        assert self.source is not None
        return time.monotonic() if self.limit_bps else progress.used(self.source.pid)

    async def frozen(self) -> None:
        """Pin the address spaces of the frozen processes, dropping members that have exited and adding new ones."""
        assert self.source is not None
        self.pids |= self.members()
        self.places = self.source.open(list(self.pids))

    def dump_options(self) -> Memory:
        """Hide these processes' memory."""
        return Memory(mode="hidden", pids=[inside for pid, inside in self.pids.items() if self.places is None or pid in self.places])

    async def dumped(self, result: Dumped) -> None:
        """Give the page source the layout of the hidden memory, because the restore may already touch pages."""
        assert self.source is not None
        hidden = dict(result.hidden)
        assert self.places is not None
        self.processes = [(index, self.pids[pid], hidden[self.pids[pid]]) for pid, index in self.places.items()]
        await self.source.layout({pid: hidden[self.pids[pid]] for pid in self.places}, runs_on=self.runs_on)

    def lacking(self) -> list[Any]:
        """Return index, PID in the images and hidden ranges of each process."""
        return self.processes

    async def serve(self) -> Moved:
        """Wait until the destination has all memory, and return what was sent after the freeze.

        Raises :class:`mig.memory.source.page_source.SourceLost`.
        """
        assert self.source is not None
        return Moved(bytes=(await self.source.all()).bytes)

    async def close(self) -> None:
        """End the page source."""
        if self.source is not None:
            self.source.close()


class Checkpointed(LazyMemory):
    """The carrier of a checkpoint: pages dirtied since the last pre-copy round are copied locally during the pause."""

    runs_on = True

    def __init__(self, node: NodeInfo, members: Members, *, mode: str = "", why: str = "", limit_bps: int = 0) -> None:
        super().__init__(node, members, mode="pre-copy", why=why, limit_bps=limit_bps)

    async def frozen(self) -> None:
        """Pin the address spaces, and start copying the dirty pages."""
        await super().frozen()
        assert self.source is not None
        await self.source.standing()


def _hideable(pid: int) -> list[tuple[int, int]]:
    try:
        return [(a.mapping.start, a.mapping.end) for a in hide_memory.read_areas(pid) if a.hidden]
    except ProcessLookupError:
        return []
