"""Control requests of the adaptive pool: report membership, block or empty a node, and bring this node's guests home."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from mig.errors import BadInput, CannotMove, MigError, NotPermitted
from mig.messages import control as c
from mig.messages import node_control
from mig.messages.nodes import Steer
from mig.model import NodeInfo
from omdiscd.guests.registry import Link
from omdiscd.moves.evict import Evictor
from omdiscd.owner.admin_orders import AdminOrders
from omdiscd.owner.owner import Owner
from omdiscd.owner.queue_blocks import QueueBlocks
from omdiscd.requests import remote_admin
from omdiscd.requests.control import Call, Handler

_BRINGING = 3
"""Number of guests that are brought home concurrently."""


class OwnerOperations:
    """The handlers for ``mosctl pool``, ``block``, ``noblock``, ``expel`` and ``bring``."""

    def __init__(self, owner: Owner, evictor: Evictor, admin: AdminOrders, queues: QueueBlocks, keep_home: Callable[[], None]) -> None:
        """``keep_home`` turns on openMosix's lstay, so that guests that are brought home do not leave again automatically."""
        self.owner, self.evictor, self.admin, self.queues, self._keep_home = owner, evictor, admin, queues, keep_home

    def table(self) -> dict[str, Handler]:
        """Return the handlers by op name."""
        return {
            "pool": self.pool, "block": self.block, "noblock": self.noblock, "expel": self.expel, "bring": self.bring,
            "expel for": self.expel_for, "noblock for": self.noblock_for,
        }  # fmt: skip

    async def pool(self, call: Call) -> c.InPool:
        """Report this node's membership and sessions. Users other than root see only whether somebody is logged in."""
        report = self.owner.report()
        if call.caller.uid != 0:
            report["sessions"] = []
            report["why"] = report["why_not"]
        return {"pool": report}

    async def block(self, call: Call) -> Mapping[str, Any]:
        """Make this node, or the named one, refuse new guests."""
        _only_root(call, "block a node")
        if (n := self._elsewhere(call.read(node_control.Block).node)) is not None:
            return await remote_admin.ask(n, Steer(do="block"), call.item)
        self.admin.block()
        return {}

    async def noblock(self, call: Call) -> Mapping[str, Any]:
        """Lift the administrator's block on this node or the named one. The node may stay closed because its owner is present."""
        _only_root(call, "unblock a node")
        n = self._elsewhere(call.read(node_control.Noblock).node)
        return await remote_admin.ask(n, Steer(do="noblock"), call.item) if n is not None else self.admin.noblock()

    async def expel(self, call: Call) -> Mapping[str, Any]:
        """Block this node, or the named one, and evict its guests; see :meth:`AdminOrders.expel`."""
        _only_root(call, "expel guests")
        m = call.read(node_control.Expel)
        if (n := self._elsewhere(m.node)) is not None:
            return await remote_admin.ask(n, Steer(do="expel", fast=m.fast), call.item)
        return await self.admin.expel(call.item, fast=m.fast)

    async def expel_for(self, call: Call) -> node_control.Left:
        """Set a named block on this node, and wait until its guests have left."""
        _only_root(call, "expel guests")
        m = call.read(node_control.ExpelFor)
        self.queues.add(m.name, fast=m.fast)
        return await self.admin.wait_until_empty(call.item, f"mosctl noblock --for {m.name}", m.grace_s)

    async def noblock_for(self, call: Call) -> node_control.Opened:
        """Lift a named block of this node. All other blocks stay."""
        _only_root(call, "unblock a node")
        self.queues.remove(call.read(node_control.NoblockFor).name)
        me = self.evictor.targets.me()
        return {"accepting": me.accepting, "why_not": me.why_not}

    def _elsewhere(self, name: str) -> NodeInfo | None:
        """Resolve ``name`` to another node. Return None if it is empty or names this node."""
        targets = self.evictor.targets
        if not name:
            return None
        n = targets.find(name)
        return None if n.id == targets.me().id else n

    async def bring(self, call: Call) -> node_control.Left:
        """Move all of this node's guests back home, and stream the outcome for each."""
        _only_root(call, "bring guests home")
        self._keep_home()
        mover = self.evictor.mover
        me = mover.targets.me().name
        away = [a for a in self.owner.guests.agents() if a.state and (a.state.where != me or a.state.state == "stored")]
        left, moved, failures = len(away), 0, list[str]()
        await call.item(left=left)
        turns = asyncio.Semaphore(_BRINGING)
        done: asyncio.Queue[node_control.CameHome] = asyncio.Queue()
        tasks = [asyncio.ensure_future(self._bring(a, turns, done)) for a in away]
        try:
            while left:
                item = await done.get()
                left -= 1
                moved += item["outcome"] == "arrived"
                if item["outcome"] == "stays":
                    failures.append(f"{item['pid']} ({item['comm']}) on {item['from']}: {'; '.join(item['reasons'])}")
                await call.item(**item, left=left)
        finally:
            for t in tasks:
                t.cancel()  # those under way go on at their agents: a move is never undone because nobody waits for it
        if failures:
            raise CannotMove(f"{moved} guests have come home, {len(failures)} could not", reasons=failures)
        return {"moved": moved}

    async def _bring(self, a: Link, turns: asyncio.Semaphore, done: asyncio.Queue[node_control.CameHome]) -> None:
        assert a.state is not None
        mover, s = self.evictor.mover, a.state
        item: node_control.CameHome = {"pid": s.pid, "comm": s.comm, "from": s.where, "outcome": "arrived"}
        async with turns:
            try:
                subject = mover.subject(s.pid)
                home = await mover.destination(subject, "home")
                await mover.move(subject, home, reason="mosctl bring")
            except BadInput:
                item["outcome"] = "ended"  # or it has come home by itself
            except (MigError, OSError) as e:
                item["outcome"], item["reasons"] = "stays", getattr(e, "reasons", []) or [str(e)]
            done.put_nowait(item)


def _only_root(call: Call, what: str) -> None:
    if call.caller.uid != 0:
        raise NotPermitted(f"only root may {what}")
