"""Detect the guest's calls of sync(2) and syncfs(2), which FUSE does not pass on, so that home can flush its disks.

Recent kernels can pass them on (``FUSE_HAS_SYNCFS``), but then the host's own sync would wait for every guest's home.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from mig.cell.resources.local_calls import NOT_CRIU, OnFailure
from mig.kernel.tracepoints import Counter

_WRITES_S = 2.0
"""Seconds to wait for the writes that home has yet to get, of which there are at most 4 MiB."""


class SyncCalls:
    """The calls of one guest."""

    def __init__(self) -> None:
        self._counters: list[Counter] = []
        self._seen = 0
        self._forwarding = asyncio.Lock()

    def start(self, cgroup: Path, on_failure: OnFailure) -> None:
        """Begin to count, before the guest runs."""
        try:
            for call in ("sync", "syncfs"):
                self._counters.append(Counter(f"syscalls/sys_enter_{call}", NOT_CRIU, cgroup=str(cgroup)))
        except OSError as e:
            on_failure(e)

    async def forward(self, root: str, tell: Callable[[], Awaitable[None]]) -> None:
        """Call ``tell`` if there were new calls, once home has the earlier writes to its mount at ``root``."""
        async with self._forwarding:  # the report of the guest's exit must not overtake it
            seen, self._seen = self._seen, sum(counter.read() for counter in self._counters)
            if self._seen > seen:
                with contextlib.suppress(OSError):  # includes the timeout
                    await asyncio.wait_for(asyncio.to_thread(_round_trip, root), _WRITES_S)
                await tell()

    def close(self) -> None:
        """Stop counting. Idempotent."""
        while self._counters:
            self._counters.pop().close()


def _round_trip(root: str) -> None:
    os.close(os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))  # the relay never answers root's open of a directory itself
