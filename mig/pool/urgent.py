"""Urgent news, which does not wait for the next gossip: a block, a login, a leave, a death or a return.

An isolated item is forwarded at once. A burst, as when a partition heals and half the pool returns, is batched briefly and shares
datagrams. Otherwise each node would send three datagrams for every other node within a second.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from mig.pool.message import Rumor, Sample


class Urgent:
    """The urgent news waiting to be forwarded, at most once every ``gather_s`` seconds. A newer rumour about a node replaces the older."""

    def __init__(self, gather_s: float) -> None:
        self._gather_s = gather_s
        self._rumors: dict[int, Rumor] = {}
        self._loads: dict[int, None] = {}
        self._free = -math.inf

    def put(self, rumors: Iterable[Rumor], loads: Iterable[Sample]) -> None:
        """Queue new rumours and load samples for forwarding."""
        self._rumors |= {r.id: r for r in rumors}
        self._loads |= {s.id: None for s in loads}

    def due(self) -> float:
        """Return the time at which news may next be forwarded, or infinity if none is queued."""
        return self._free if self._rumors or self._loads else math.inf

    def rumors(self, now: float, room: int) -> list[Rumor]:
        """Remove and return at most ``room`` rumours, oldest first, and start the next batching interval."""
        self._free = now + self._gather_s
        return [self._rumors.pop(i) for i in list(self._rumors)[:room]]

    def loads(self, room: int) -> list[int]:
        """Remove and return at most ``room`` IDs of nodes whose samples are to be forwarded."""
        chosen = list(self._loads)[: max(room, 0)]
        for i in chosen:
            del self._loads[i]
        return chosen
