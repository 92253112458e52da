"""Detect the guest's calls of sync(2) and syncfs(2), which FUSE does not pass on, so that home can flush its disks.

The call returns at once, so the relay holds the guest's next change or output instead (:mod:`mig.cell.children.pid_barrier`). Recent
kernels can pass the calls on (``FUSE_HAS_SYNCFS``), but then the host's own sync would wait for every guest's home.
"""

from __future__ import annotations

import asyncio
import select
from pathlib import Path

from mig.cell.agent_link import AgentLink
from mig.cell.resources.local_calls import NOT_CRIU, OnFailure
from mig.kernel.tracepoints import Recorder
from mig.messages import home


class SyncCalls:
    """The calls of one guest."""

    def __init__(self) -> None:
        self.warnings: list[str] = []
        """The warnings that the user has yet to get."""
        self.signal: select.epoll | None = None
        """For the relay: each call makes it readable for one poll."""
        self.agent: AgentLink | None = None
        """None if home is too old to sync for a guest."""
        self._recorders: list[Recorder] = []
        self._forwarding, self._waiting = asyncio.Lock(), asyncio.Lock()
        self._forwarded = self._done = 0

    def start(self, cgroup: Path, on_failure: OnFailure) -> None:
        """Begin to record, before the guest runs."""
        try:
            self.signal = select.epoll()
            for call in ("sync", "syncfs"):  # at its exit, the call has written back the guest's mappings
                self._recorders.append(Recorder(f"syscalls/sys_exit_{call}", NOT_CRIU, (), cgroup=str(cgroup), pages=1, wakes=True))
                self.signal.register(self._recorders[-1].fds[0], select.EPOLLIN)
        except OSError as e:
            on_failure(e)

    @property
    def is_pending(self) -> bool:
        """Whether home may still be syncing for a call, or has yet to hear of one."""
        return self._done < self._forwarded or any(recorder.has_news for recorder in self._recorders)

    async def forward(self) -> None:
        """Have home begin a sync if there were new calls."""
        async with self._forwarding:  # the report of the guest's exit must not overtake it
            if not [recorder.take() for recorder in self._recorders if recorder.has_news]:
                return
            if self.agent is None:
                self.warnings.append("its sync has not flushed the disks of its home, an older version; run sync there")
            else:
                self._forwarded += 1
                await self.agent.tell(home.Sync())

    async def wait(self) -> None:
        """Wait until home has synced its disks for all calls so far."""
        await self.forward()
        async with self._waiting:
            if self.agent is not None and self._done < (forwarded := self._forwarded):
                await self.agent.ask_without_timeout(home.AskSynced(), home.Synced)
                self._done = forwarded

    def close(self) -> None:
        """Stop recording. Idempotent."""
        if self.signal is not None:
            self.signal.close()
            self.signal = None
        while self._recorders:
            self._recorders.pop().close()
