"""The guard's side of failback: home wants back a job that the guard took over. The copy here exits before the one at home starts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Callable, Iterator

from mig import timeouts
from mig.checkpoints import disk
from mig.checkpoints.disk import Damaged
from mig.checkpoints.lease import longest_s
from mig.guard import state, takeover
from mig.kernel import pidfd
from mig.tasks import Tasks
from omdiscd.events import Events
from omdiscd.failover import restart
from omdiscd.guests.registry import Link

log = logging.getLogger(__name__)

_POLL_S = 0.1


class FailbackHandler:
    """The guard's handler for failback requests. ``agent`` looks up a process's agent by PID."""

    def __init__(self, agent: Callable[[int], Link | None], events: Events) -> None:
        self._agent, self._events = agent, events
        self._beginning: list[str] = []
        self._ending: dict[str, asyncio.Future[None]] = {}
        self._tasks = Tasks()

    @contextlib.contextmanager
    def beginning(self, root: str) -> Iterator[None]:
        """Mark the job whose file tree is ``root`` as starting on this node, so that a failback waits for it."""
        self._beginning.append(root)
        try:
            yield
        finally:
            self._beginning.remove(root)

    def asked(self, job: str, *, back: bool) -> bool:
        """Start terminating this node's copy of ``job``, and return whether it has exited.

        With ``back``, home failed to start the job, and it is restarted here instead.
        """
        if back:
            if state.yielded(job) == state.HELD:
                state.note_yielded(job, "")
                self._ending.pop(job, None)
                self._tasks.spawn(self._restart(job))
            return True
        if not state.yielded(job):
            state.note_yielded(job, state.HELD)
        if job not in self._ending:
            self._ending[job] = self._tasks.spawn(self._end(job))
        return self._ending[job].done()

    async def _end(self, job: str) -> None:
        """Terminate this node's copy of ``job`` as at a shutdown, keeping its checkpoint."""
        while str(state.tree(job)) in self._beginning:
            await asyncio.sleep(_POLL_S)
        if (who := await asyncio.to_thread(takeover.deputy, job)) is None:
            return
        log.info("job %s fails back to its home: process %d is terminated here", job, who.pid)
        if (agent := self._agent(who.pid)) is not None and agent.state is not None:
            os.kill(agent.state.helper, signal.SIGTERM)
        while pidfd.still(who) or not (agent is None or agent.closed):
            await asyncio.sleep(_POLL_S)
        await asyncio.sleep(longest_s(timeouts.factor()))  # its host may have missed the order: wait for the lease to expire

    async def _restart(self, job: str) -> None:
        tree = str(state.tree(job))
        for kept in await asyncio.to_thread(disk.everything):
            with contextlib.suppress(Damaged):
                if (about := kept.about()).root == tree and kept.numbers():
                    await restart.start(kept, about, self._events)
                    return
