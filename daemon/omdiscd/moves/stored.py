"""Brings guests back whose images lie on this node's disk, because nobody had the memory for them: as soon as somebody has."""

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

LOOK = 1.0
"""Seconds between two looks whether somebody has room."""
AGAIN, AT_THE_LATEST = 10.0, 600.0
"""Seconds after which one that could not be brought back is tried again: the first time, and at the most; they double each time."""
ASKED = 3
"""Nodes that are asked in one look."""


class Shelf:
    """One guest at a time for each node: each needs memory that the next then has not."""

    def __init__(self, guests: Guests, mover: Mover, jobs: Jobs) -> None:
        self.guests, self.mover, self.jobs = guests, mover, jobs
        self._wait: dict[int, float] = {}
        self._not_before: dict[int, float] = {}
        self._failed: dict[int, list[int]] = {}
        """By guest: the nodes to which it could not be brought, which come last."""
        self._seen: set[int] = set()
        self._new = asyncio.Event()

    def look_soon(self) -> None:
        """Something about guests has changed: one that is stored since the last look does not wait for the next."""
        if any(s.pid not in self._seen for s in self._stored()):
            self._new.set()

    def _stored(self) -> list[GuestState]:
        return [a.state for a in self.guests.agents() if a.state and a.state.state == "stored"]

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._new.wait(), LOOK)
            self._new.clear()
            await self.look()

    async def look(self) -> None:
        """Bring back those for which there is room, those that have waited longest first."""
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
                        under_way[to.id] = moves.create_task(self._bring(s, to))
                        break
                    await under_way[to.id]  # then it is known how much room is left there

    async def _place(self, s: GuestState) -> NodeInfo | None:
        """The node that takes it, where its place is reserved; None while there is none."""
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

    async def _bring(self, s: GuestState, to: NodeInfo) -> None:
        try:
            await self.mover.move(self.mover.subject(s.pid), to, reason=f"{to.name} has room for it again")
        except (MigError, OSError) as e:
            failed, wait = self._failed.setdefault(s.pid, []), 0.0
            if to.id in failed:  # else another node may do
                wait = self._wait[s.pid] = min(AT_THE_LATEST, 2 * self._wait.get(s.pid, AGAIN / 2))
            failed.append(to.id)
            self._not_before[s.pid] = time.monotonic() + wait
            why = "; ".join([str(e), *getattr(e, "reasons", [])])
            log.warning("process %d (%s) stays stored, next try in %.0f s: %s", s.pid, s.comm, wait, why)
