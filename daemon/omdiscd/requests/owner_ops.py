"""The control socket's operations of the adaptive pool: tell the state, block or empty a node, bring our own guests home."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from mig.errors import BadInput, CannotMove, MigError, NotPermitted
from mig.messages import control as c
from mig.messages.nodes import Steer
from mig.model import NodeInfo
from omdiscd.guests.registry import Link
from omdiscd.moves.evict import Evictor
from omdiscd.owner.admin_orders import ByHand
from omdiscd.owner.owner import Owner
from omdiscd.requests import remote_admin
from omdiscd.requests.control import Call, Handler

_BRINGING = 3
"""Guests that come home at the same time."""


class OwnerOperations:
    """The handlers; :meth:`table` maps them to their names on the wire."""

    def __init__(self, owner: Owner, evictor: Evictor, by_hand: ByHand, keep_home: Callable[[], None]) -> None:
        """``keep_home`` is told to let none of our own processes leave by itself (openMosix's lstay), before they are brought home."""
        self.owner, self.evictor, self.by_hand, self._keep_home = owner, evictor, by_hand, keep_home

    def table(self) -> dict[str, Handler]:
        """Handlers by op."""
        return {"pool": self.pool, "block": self.block, "noblock": self.noblock, "expel": self.expel, "bring": self.bring}

    async def pool(self, call: Call) -> c.InPool:
        """This node's membership, and who is logged in.  Others than root see only that somebody is."""
        report = self.owner.report()
        if call.caller.uid != 0:
            report["sessions"] = []
            report["why"] = report["why_not"]
        return {"pool": report}

    async def block(self, call: Call) -> Mapping[str, Any]:
        """No new guests from now on."""
        _only_root(call, "block a node")
        if (n := self._elsewhere(call.read(c.Block).node)) is not None:
            return await remote_admin.ask(n, Steer(do="block"), call.item)
        self.by_hand.block()
        return {}

    async def noblock(self, call: Call) -> Mapping[str, Any]:
        """The administrator has nothing against guests any more; its owner still may have."""
        _only_root(call, "unblock a node")
        n = self._elsewhere(call.read(c.Noblock).node)
        return await remote_admin.ask(n, Steer(do="noblock"), call.item) if n is not None else self.by_hand.noblock()

    async def expel(self, call: Call) -> Mapping[str, Any]:
        """See :meth:`ByHand.expel`."""
        _only_root(call, "expel guests")
        m = call.read(c.Expel)
        if (n := self._elsewhere(m.node)) is not None:
            return await remote_admin.ask(n, Steer(do="expel", fast=m.fast), call.item)
        return await self.by_hand.expel(call.item, fast=m.fast)

    def _elsewhere(self, name: str) -> NodeInfo | None:
        """The other node that is meant; None: this one."""
        targets = self.evictor.targets
        if not name:
            return None
        n = targets.find(name)
        return None if n.id == targets.me().id else n

    async def bring(self, call: Call) -> c.Left:
        """All guests whose home is here come home; an item tells of each."""
        _only_root(call, "bring guests home")
        self._keep_home()
        mover = self.evictor.mover
        me = mover.targets.me().name
        away = [a for a in self.owner.guests.agents() if a.state and (a.state.where != me or a.state.state == "stored")]
        left, moved, failures = len(away), 0, list[str]()
        await call.item(left=left)
        turns = asyncio.Semaphore(_BRINGING)
        done: asyncio.Queue[c.CameHome] = asyncio.Queue()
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

    async def _bring(self, a: Link, turns: asyncio.Semaphore, done: asyncio.Queue[c.CameHome]) -> None:
        assert a.state is not None
        mover, s = self.evictor.mover, a.state
        item: c.CameHome = {"pid": s.pid, "comm": s.comm, "from": s.where, "outcome": "arrived"}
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
