"""The guard's side of failback: home wants back a job that the guard took over. The copy here exits before the one at home starts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Callable

from mig import timeouts
from mig.checkpoints import disk
from mig.checkpoints.disk import Damaged
from mig.checkpoints.lease import longest_s
from mig.guard import state, takeover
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
        self._ending: dict[str, asyncio.Future[None]] = {}
        self._tasks = Tasks()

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
        if (ending := self._ending.get(job)) is None or (ending.done() and (ending.cancelled() or ending.exception())):
            ending = self._ending[job] = self._tasks.spawn(self._end(job))
        return ending.done()

    async def _end(self, job: str) -> None:
        """Terminate this node's copy of ``job`` as at a shutdown, keeping its checkpoint."""
        while await asyncio.to_thread(takeover.is_recovering, job):
            await asyncio.sleep(_POLL_S)
        agent: Link | None = None
        while (who := await asyncio.to_thread(takeover.deputy, job)) is not None or not (agent is None or agent.closed):
            # a new omdiscd finds the agent only after a moment
            if who is not None and agent is None and (found := self._agent(who.pid)) is not None and found.state is not None:
                log.info("job %s fails back to its home: process %d is terminated here", job, who.pid)
                os.kill(found.state.helper, signal.SIGTERM)
                agent = found
            await asyncio.sleep(_POLL_S)
        await asyncio.sleep(longest_s(timeouts.factor()))  # its host may have missed the order, also that of an earlier omdiscd

    async def _restart(self, job: str) -> None:
        tree = str(state.tree(job))
        for kept in await asyncio.to_thread(disk.everything):
            with contextlib.suppress(Damaged):
                if (about := kept.about()).root == tree and kept.numbers():
                    await restart.start(kept, about, self._events)
                    return
