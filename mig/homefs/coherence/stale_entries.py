"""Stale directory entries: names that home has removed or replaced, and that a host may still have cached.

A path walk through such an entry reaches the old file, and home cannot see which name was used; another link may still be valid.  Home
replies ESTALE, upon which Linux repeats the walk and looks up every component.  The entries are invalidated before that reply, or a
later walk would go wrong unnoticed.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from mig.homefs.coherence.cached_entries import Name

_MANY = 1024


@dataclass(frozen=True, eq=False, slots=True)
class StaleSet:
    """The entries and nodes that one change at home made stale."""

    names: tuple[Name, ...]
    nodes: frozenset[int]  # to which they led, and what is below
    until: float  # monotonic: then no host trusts them any more
    since: float  # monotonic: when it was recorded


class StaleEntries:
    """The stale entries of one mount.  The caller must serialize access."""

    def __init__(self) -> None:
        self._gone: dict[StaleSet, None] = {}
        self._nodes = Counter[int]()
        self._until: dict[int, float] = {}  # of each node's latest set
        self._prune_at = _MANY
        self._new: list[StaleSet] = []

    def add(self, names: Iterable[Name], nodes: Iterable[int], until: float) -> None:
        """Record that ``names``, which led to ``nodes``, are stale and may stay cached until the monotonic time ``until``."""
        gone = StaleSet(tuple(names), frozenset(nodes), until, time.monotonic())
        self._gone[gone] = None
        self._new.append(gone)
        self._nodes.update(gone.nodes)
        self._until.update(dict.fromkeys(gone.nodes, until))
        if len(self._gone) > self._prune_at:
            now = time.monotonic()
            self.remove([g for g in self._gone if g.until < now])
            self._prune_at = max(_MANY, 2 * len(self._gone))

    def __bool__(self) -> bool:
        return bool(self._nodes)

    def leads_to(self, node: int) -> bool:
        """Return whether the host may reach ``node`` through a stale entry."""
        return node in self._nodes

    def may_be_cached(self, node: int) -> bool:
        """Return whether a stale entry that leads to ``node`` has yet to time out on the host."""
        return node in self._until and time.monotonic() < self.until(node)

    def until(self, node: int) -> float:
        """Return when (monotonic) the last stale entry that leads to ``node`` times out on the host."""
        return self._until.get(node, 0.0)

    def all(self) -> list[StaleSet]:
        """Return all stale entries that the host may still have cached."""
        return list(self._gone)

    def has_new(self) -> bool:
        """Return whether :meth:`new` would return any."""
        return bool(self._new)

    def new(self) -> list[StaleSet]:
        """Return the stale entries added since the last call."""
        new, self._new = self._new, []
        return new

    def remove(self, gone: Iterable[StaleSet]) -> None:
        """Remove the records ``gone``, whose entries the host no longer has cached."""
        for g in gone:
            if g in self._gone:
                del self._gone[g]
                for node in g.nodes:
                    self._nodes[node] -= 1
                    if not self._nodes[node]:
                        del self._nodes[node], self._until[node]
