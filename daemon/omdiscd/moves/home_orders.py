"""Serves the orders that a host's omdiscd sends for guests whose home is this node, as if they had been given locally."""

from __future__ import annotations

import logging
import socket

from mig import wire
from mig.errors import BadInput, CannotMove, MigError
from mig.messages.nodes import Order
from mig.messages.orders import Lock, Move, Moved, Progress
from mig.model import MoveResult, NodeInfo
from omdiscd.guests.registry import Guests, Link
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover
from omdiscd.moves.orders import check_memory

log = logging.getLogger(__name__)


class HomeOrders:
    """The handler for move and lock orders from the nodes that host this node's guests."""

    def __init__(self, mover: Mover, jobs: Jobs, guests: Guests) -> None:
        self.mover, self.jobs, self.guests = mover, jobs, guests

    async def serve(self, conn: socket.socket, m: Order) -> None:
        """Carry out a host's order, and answer on ``conn`` as the agent would."""
        order, pid, where = m.order, m.pid, m.where
        try:
            if order.get("op") == Lock.op:
                await self._guest(pid, where, parts=False).send(Lock.from_map(order))
                result: MoveResult = {}
            else:
                result = await self._move(conn, pid, where, Move.from_map(order))
        except MigError as e:
            await wire.asend(conn, **Moved(ok=False, error=e.to_wire()).to_map())
        else:
            await wire.asend(conn, **Moved(ok=True, result=result).to_map())

    def _guest(self, pid: int, where: str, *, parts: bool) -> Link:
        link = (self.guests.parent_of(pid) if parts else None) or self.guests.agent(pid)
        if link is None or link.state is None or link.state.where != where:
            raise BadInput(f"process {pid} is no guest of ours on {where}")
        return link

    async def _move(self, conn: socket.socket, pid: int, where: str, order: Move) -> MoveResult:
        link = self._guest(pid, where, parts=True)
        to = self.mover.targets.find(str(order.to.id))
        if order.auto:
            self._allowed(link, pid, to)

        async def progress(step: str, text: str) -> None:
            await wire.asend(conn, **Progress(step=step, text=text).to_map())

        log.info("process %d goes from %s to %s, as %s asks: %s", pid, where, to.name, where, order.reason)
        check_memory(order.memory_mode, order.limit_bps, leaving=True)
        return await self.mover.move(
            self.mover.subject(pid, parts=True), to, timeout=None if order.stretch else order.timeout, reason=order.reason,
            progress=progress, memory=order.memory_mode, limit_bps=order.limit_bps, hold_s=order.hold_s, store=order.kind == "store",
        )  # fmt: skip

    def _allowed(self, link: Link, pid: int, to: NodeInfo) -> None:
        """Raise :class:`CannotMove` if the guest's lock or node list forbids an automatic move to ``to``."""
        assert link.state is not None
        job, home = self.jobs.of(pid, [link.state.pid, *self.mover.sampler.table.ancestors(pid)]), self.mover.targets.me()
        if link.state.locked or (job and job.locked):
            raise CannotMove(f"process {link.state.pid} ({link.state.comm}) is locked")
        if job and to.id != home.id and (job.home or (job.children and job.pid == pid) or (job.nodes and to.name not in job.nodes)):
            raise CannotMove(f"process {link.state.pid} ({link.state.comm}) may not run on {to.name}")
