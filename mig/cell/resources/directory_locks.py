"""Report the guest's flock(2) calls on home's directories, which FUSE does not forward (:mod:`mig.agent.resources.directory_locks`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from mig.cell.resources.local_calls import wait_for_hit
from mig.kernel import tracepoints
from mig.kernel.filelocks import F_UNLCK, F_WRLCK
from mig.kernel.tracepoints import Recorder
from mig.messages.home import LockedDirectories
from mig.messages.message import Message

_EVENT = "filelock/flock_lock_inode"
_INTERVAL_S = 0.2
"""Seconds between two reports, each of which makes home search its processes."""


class DirectoryLocks:
    """The detector for the mount ``device`` on ``node``. The constructor raises like a :class:`Recorder`."""

    def __init__(self, node: str, device: int, tell: Callable[[Message], Awaitable[None]]) -> None:
        kind = "type" if tracepoints.has_field(_EVENT, "type") else "fl_type"  # renamed in Linux 6.9
        condition = f"s_dev == {tracepoints.kernel_device(device)} && ret == 0"  # the locks of regular files never get there
        self._recorder = Recorder(_EVENT, condition, ["i_ino", kind], pages=1, wakes=True)
        self._node, self._tell, self._locks = node, tell, 0
        self._is_exclusive: dict[int, bool] = {}  # the last lock on each inode
        self.warnings: list[str] = []

    async def run(self) -> None:
        """Report locks and unlocks as they happen."""
        while True:
            await wait_for_hit(self._recorder)
            await self.flush()
            await asyncio.sleep(_INTERVAL_S)

    async def flush(self) -> None:
        """Report the directories that were locked or unlocked since the last time."""
        if not self._recorder.has_news:
            return
        if not self._is_exclusive:
            what = f"it has locked a directory on {self._node}, which did not exclude processes on other nodes"
            self.warnings.append(f"{what}; lock a file instead, or run it at home (mosrun -h)")
        found: dict[int, bool] = {}
        for hit in self._recorder.take()[0]:
            inode, kind = hit.values[0] & 0xFFFFFFFF, hit.values[1] & 0xFF
            found[inode] = found.get(inode, False) or (self._is_exclusive.get(inode, False) if kind == F_UNLCK else kind == F_WRLCK)
            if kind != F_UNLCK:
                self._is_exclusive[inode], self._locks = kind == F_WRLCK, self._locks + 1
        await self._tell(LockedDirectories(is_exclusive=found, repeats=self._locks > 1))

    def close(self) -> None:
        """Stop detecting. Idempotent."""
        self._recorder.close()
