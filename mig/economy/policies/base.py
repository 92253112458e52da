"""The policy interface. A policy suggests moves; the manager (:mod:`mig.economy.manager`) prices, limits and starts them.

A policy is a class that takes no arguments, declared as an entry point of the group ``openmosix.policies``. It does no I/O and reads no
clock, and keeps its own state between decisions.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from mig.economy.judge import Candidate, Knobs, Verdict
from mig.economy.price import NodeView, added


@dataclass(slots=True)
class Situation:
    """The input to a policy's decision on one node.

    * ``me``: this node as it will be after the moves in progress; ``local``: its smoothed local load in threads.
    * ``others``: the nodes that accept guests, as gossiped, plus what was sent to them since.
    * ``active``: the transfers that share this node's link; ``nodes``: the size of the pool.
    * ``lasted``: the seconds for which each other node has been cheaper, by id (:mod:`mig.economy.gaps`).
    """

    me: NodeView
    others: Sequence[NodeView]
    candidates: Sequence[Candidate] = ()
    knobs: Knobs = field(default_factory=Knobs)
    nodes: int = 0
    active: int = 0
    local: float = 0.0
    lasted: Mapping[int, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.nodes = self.nodes or len(self.others) + 1

    def lasts(self, target: NodeView) -> float:
        """Return the seconds for which ``target`` has been cheaper than this node; infinity if that was not tracked."""
        return self.lasted.get(target.id, math.inf)


@dataclass(frozen=True, slots=True)
class Suggestion:
    """A policy's proposal to move ``candidate`` to ``target``. ``kind`` is load | memory | home; ``verdict`` is set if the policy priced
    it.
    """

    candidate: Candidate
    target: NodeView
    kind: str = "load"
    verdict: Verdict | None = None


class Policy:
    """The base class of all policies. By default it starts every job at home and moves nothing."""

    name = "none"
    asks = 3
    """Number of targets whose live state is queried per decision or job start; 0 relies on gossip."""
    priced = False
    """Whether a suggested move must also pass the cost-benefit test, using the target's live state."""

    def start(self, job: Candidate, s: Situation) -> Iterator[NodeView]:
        """Yield nodes for a new job, best first, from ``s.others`` and ``s.me``."""
        yield s.me

    def cost(self, job: Candidate, node: NodeView, s: Situation) -> float:
        """Return the cost of ``job`` on a node with the live state ``node``. The manager picks the cheapest of the nodes that it
        queried.
        """
        return 0.0

    def suggest(self, s: Situation) -> Iterator[Suggestion]:
        """Yield moves, most urgent first. After starting one, the manager calls this again with the updated situation."""
        yield from ()


def cheapest(job: Candidate, nodes: Sequence[NodeView], count: int) -> list[NodeView]:
    """Sort ``nodes`` by how much ``job`` would raise their price; those without enough memory come last. ``count`` is the size of the
    pool.
    """
    return sorted(nodes, key=lambda n: (not n.fits(job.rss), added(n, job.k, job.rss, count), -n.speed))
