"""Merges the events of all nodes into one stream for ``mosctl events --pool``. The node that serves the command polls the others.

Each answer carries its sender's current time, so that event times can be converted to the local clock. Membership events are left out of
answers: this node has its own, and n nodes would report each change n times.
"""

from __future__ import annotations

import asyncio
import time

from mig.messages import control, nodes
from mig.model import EventMap, NodeInfo
from omdiscd.events import Events
from omdiscd.moves.targets import Targets
from omdiscd.requests.control import Call

MOST = 500
"""Maximum number of events in one answer."""
AT_ONCE = 16
"""Maximum number of nodes that are queried concurrently."""
PER_SECOND = 20.0
"""Nodes polled per second for one follower. In a larger pool, events take longer to appear."""


def answer(events: Events, asked: nodes.AskEvents) -> nodes.Events:
    """Answer another node's request for events with the latest :data:`MOST` at most."""
    now = time.time()
    after = asked.after if asked.after is not None else now - (asked.age or 0.0)
    return nodes.Events(events=[e for e in events.since(after) if e.get("kind") != "node"][-MOST:], now=now)


def told(m: nodes.Events, node: str, now: float) -> list[EventMap]:
    """Convert the events that ``node`` sent to the local clock, and tag them with its name. ``now`` is when they arrived."""
    shift = now - m.now
    return [e | {"node": node, "t": float(e.get("t", 0)) + shift} for e in m.events if isinstance(e, dict)]


class PoolEvents:
    """One client's cursor over the events of all nodes, starting at local wall time ``since``."""

    def __init__(self, targets: Targets, events: Events, since: float) -> None:
        self.targets, self.events, self.since = targets, events, since
        self._after: dict[int, float] = {}  # by node: its own time of the last event that was told
        self._ours = since
        self._slots = asyncio.Semaphore(AT_ONCE)

    async def serve(self, call: Call, *, follow: bool) -> control.Events:
        """Return the pool's events, or with ``follow`` stream them until the client disconnects."""
        found, silent = await self.look()
        if not follow:
            return {"events": found, "silent": silent}
        if silent:
            await call.item(silent=silent)
        while True:
            for e in found:
                await call.item(event=e)
            nodes = len(self.targets.nodes())
            await asyncio.sleep(max(1.0, nodes / PER_SECOND))
            await call.item()  # a client that is gone is noticed
            found, _ = await self.look()

    async def look(self) -> tuple[list[EventMap], list[str]]:
        """Poll all live nodes. Return the new events in time order, and the names of the nodes that did not answer."""
        me = self.targets.me()
        others = [n for n in self.targets.nodes() if n.id != me.id and n.state == "alive"]
        ours = [e | {"node": me.name} for e in self.events.since(self._ours)]
        self._ours = max([self._ours, *(float(e["t"]) for e in ours)])
        answers = await asyncio.gather(*(self._ask(n) for n in others))
        silent = [n.name for n, a in zip(others, answers, strict=True) if a is None]
        found = [*ours, *(e for a in answers for e in a or ())]
        return sorted(found, key=lambda e: float(e["t"])), silent

    async def _ask(self, n: NodeInfo) -> list[EventMap] | None:
        after = self._after.get(n.id)
        async with self._slots:
            age = time.time() - self.since
            m = await self.targets.events(n, nodes.AskEvents(after=after, age=age if after is None else None))
        if m is None:
            return None
        times = [float(e.get("t", 0)) for e in m.events if isinstance(e, dict)]
        self._after[n.id] = max([after if after is not None else m.now - age, *times])
        return told(m, n.name, time.time())
