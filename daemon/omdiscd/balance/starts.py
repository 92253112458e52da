"""Placement of new jobs (``mosrun -b``, ``-j``) before their first instruction. Jobs are placed one at a time, so that a burst spreads
out.

Jobs placed here count from their start to their exit, although load samples lag; for jobs sent elsewhere, capacity is reserved there.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace
from typing import NamedTuple

from mig import timeouts
from mig.cpu import native
from mig.economy import manager
from mig.economy.judge import Candidate
from mig.economy.policies import Situation
from mig.economy.price import NodeView
from mig.errors import CannotMove
from mig.kernel import procfs
from mig.model import NodeInfo
from omdiscd.balance.balancer import Balancer
from omdiscd.load.procscan import runs
from omdiscd.moves.reservations import SETTLED, reservation

START_MEM = 50 << 20
"""Bytes of memory that a job is assumed to need before it has run."""
_RETRY_S = 0.1


class _LocalJob(NamedTuple):
    pid: int
    start: int
    settled_at: float  # monotonic: from then on the samples show all of its load


class Starts:
    """The scheduler that chooses the node on which a new job starts."""

    def __init__(self, balancer: Balancer) -> None:
        self.balancer, self.targets, self.sampler = balancer, balancer.targets, balancer.sampler
        self._here: list[_LocalJob] = []
        self._lock = asyncio.Lock()

    def here(self) -> NodeView:
        """Return this node's load, corrected for the jobs placed here that have started or exited too recently to show in a sample."""
        now, table = time.monotonic(), self.sampler.table
        self._here = [j for j in self._here if j.settled_at > now or table.has(j.pid, j.start)]
        young = [j for j in self._here if j.settled_at > now and runs(j.pid, j.start)]
        unseen = sum(max(0.0, 1 - table.runnable_of(j.pid)) for j in young)
        exited = table.runnable_of_exited(j.pid for j in self._here if table.has(j.pid, j.start))
        me = self.sampler.mine()
        return replace(me, k=max(0.0, max(me.k, self.sampler.runnable) - exited) + unseen)

    async def choose(self, pid: int, names: list[str]) -> NodeInfo | None:
        """Choose a node for job ``pid`` and reserve capacity there. Return None for this node.

        ``names`` restricts the choice unless it is empty. Raises :class:`CannotMove` if none of those nodes accepts the job.
        """
        deadline = time.monotonic() + timeouts.BETTER_PLACE()
        to, wait = None, True
        while wait and time.monotonic() < deadline:
            async with self._lock:
                # waiting for the lock may have used up the timeout; the job then starts here
                if time.monotonic() < deadline:
                    to, wait = await self._try(pid, names)
            if wait:
                await asyncio.sleep(_RETRY_S)
        me = self.targets.me()
        if to is not None and to.id != me.id:
            return to
        if names and me.name not in names:
            reasons = [r for n in names for r in self.targets.against(self.targets.find(n))]
            raise CannotMove(f"none of {', '.join(names)} takes the job now", reasons=reasons)
        with contextlib.suppress(ProcessLookupError):
            self._here.append(_LocalJob(pid, procfs.stat(pid).start, time.monotonic() + SETTLED * self.sampler.config.sample_s))
        return None

    async def _try(self, pid: int, names: list[str]) -> tuple[NodeInfo | None, bool]:
        """Return the best node that accepts the job (None for this node), and whether to retry because a better node will accept it
        shortly.
        """
        me, here = self.targets.me(), self.here()
        allowed = [n for n in self.targets.open() if not names or n.name in names]
        must_leave = bool(names) and me.name not in names
        nodes = {n.id: n for n in native.suitable(pid, allowed, me) or (allowed if must_leave else ())}
        s = Situation(here, [v for v in self.targets.views() if v.id in nodes], (), self.targets.knobs, len(self.targets.nodes()))
        who = reservation(me.id, pid)
        job = Candidate(pid, "", 0.0, START_MEM, placed=True)
        decision = manager.Dialogue(manager.start(self.balancer.policy, job, s))
        while (ask := decision.step) is not None:
            decision.answer(await self.targets.ask(nodes[ask.node], who))
        for v in decision.result or ():
            if v.id == me.id:
                if not names or me.name in names:
                    return None, False
                continue
            refused, wait = await self.targets.reserve(nodes[v.id], who, 1.0, START_MEM, start=True)
            if not refused:
                return nodes[v.id], False
            if wait:
                return None, True
        return None, False
