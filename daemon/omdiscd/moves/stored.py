"""Resumes guests that were stored on this node's disk for lack of memory, as soon as some node has enough."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time

from mig.cpu.features import Abilities
from mig.economy.policy import order_for_start
from mig.economy.price import NodeView
from mig.errors import MigError
from mig.model import GuestState, NodeInfo
from omdiscd.guests.registry import Guests
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover
from omdiscd.moves.reservations import reservation

log = logging.getLogger(__name__)

POLL_S = 1.0
"""Seconds between searches for a node with enough memory."""
MIN_BACKOFF_S, MAX_BACKOFF_S = 10.0, 600.0
"""Initial and maximum delay, in seconds, of the exponential backoff after a failed resume."""
ASKED = 3
"""Maximum number of nodes that are queried for a guest in one search."""


class StoredGuests:
    """The task that resumes stored guests. It sends one at a time to each node, because each reduces the memory left for the next."""

    def __init__(self, guests: Guests, mover: Mover, jobs: Jobs) -> None:
        self.guests, self.mover, self.jobs = guests, mover, jobs
        self._wait: dict[int, float] = {}
        self._not_before: dict[int, float] = {}
        self._failed: dict[int, list[int]] = {}
        """The ids of the nodes on which each guest failed to resume, by PID. They are tried last."""
        self._seen: set[int] = set()
        self._new = asyncio.Event()

    def look_soon(self) -> None:
        """Trigger a search at once if a guest has been stored since the last one."""
        if any(s.pid not in self._seen for s in self._stored()):
            self._new.set()

    def _stored(self) -> list[GuestState]:
        return [a.state for a in self.guests.agents() if a.state and a.state.state == "stored"]

    async def run(self) -> None:
        """Resume stored guests as memory becomes available, until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._new.wait(), POLL_S if self._seen or self._stored() else None)
            self._new.clear()
            await self.look()

    async def look(self) -> None:
        """Resume the stored guests for which a node has enough memory, longest waiting first."""
        rows, now = self._stored(), time.monotonic()
        here = self._seen = {s.pid for s in rows}
        self._failed = {p: nodes for p, nodes in self._failed.items() if p in here}
        self._wait = {p: w for p, w in self._wait.items() if p in here}
        self._not_before = {p: t for p, t in self._not_before.items() if p in here and t > now}
        under_way: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as moves:
            for s in sorted(rows, key=lambda s: s.since):
                while s.pid not in self._not_before and s.pid not in self.mover.active and (to := await self._place(s)) is not None:
                    if to.id not in under_way or under_way[to.id].done():
                        under_way[to.id] = moves.create_task(self._resume(s, to))
                        break
                    await under_way[to.id]  # then it is known how much room is left there

    async def _place(self, s: GuestState) -> NodeInfo | None:
        """Find a node for a stored guest and reserve capacity there. Return None if no node can take it."""
        targets, job = self.mover.targets, self.jobs.table.get(s.pid)
        me, k = targets.me(), 1.0  # what it wanted of the CPU is not known any more
        uses = Abilities.from_text(s.uses)
        only, stays = job.nodes if job else [], s.locked or (job and (job.locked or job.home))
        nodes = {n.id: n for n in targets.fit(uses) if (n.name in only if only else not stays)}
        if not targets.unfit(me, uses, s.comm, me.name):
            nodes[me.id] = me
        who = reservation(me.id, s.pid)
        best = order_for_start([NodeView.of(n) for n in nodes.values()], k, s.rss)
        last = me.id if only and me.name not in only else None  # as at its start: at home only if none of its nodes takes it
        for v in sorted(best, key=lambda v: (self._failed.get(s.pid, []).count(v.id), v.id == last))[:ASKED]:
            n = nodes[v.id]
            if n.id == me.id:
                if self.mover.sampler.mine().fits(s.rss + targets.config.mem_reserve):
                    return n
                continue
            live = await targets.ask(n, who)
            if live is not None and live.fits(s.rss) and not (await targets.reserve(n, who, k, s.rss))[0]:
                return n
        return None

    async def _resume(self, s: GuestState, to: NodeInfo) -> None:
        try:
            await self.mover.move(self.mover.subject(s.pid), to, reason=f"{to.name} has room for it again")
        except (MigError, OSError) as e:
            failed, wait = self._failed.setdefault(s.pid, []), 0.0
            if to.id in failed:  # else another node may do
                wait = self._wait[s.pid] = min(MAX_BACKOFF_S, 2 * self._wait.get(s.pid, MIN_BACKOFF_S / 2))
            failed.append(to.id)
            self._not_before[s.pid] = time.monotonic() + wait
            why = "; ".join([str(e), *getattr(e, "reasons", [])])
            log.warning("process %d (%s) stays stored, next try in %.0f s: %s", s.pid, s.comm, wait, why)
