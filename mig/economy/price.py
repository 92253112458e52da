"""The price of a node: process-seconds per unit of work, plus a term that rises steeply as memory fills.

``P(m, k, u) = k / r(m, k, u) + n ** (u / M - 1)`` after Amir, Awerbuch, Barak, Borgstrom, Keren, *An opportunity cost approach for job
assignment in a scalable computing cluster*, IEEE TPDS 11(7), 2000, with the count of processes replaced by the delay that they cause,
because an idle fast CPU is better than two slow ones.  ``k``: runnable threads, ``u``: bytes in use, ``M``: bytes of memory, ``n``: nodes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from mig.model import NodeInfo

THRASH_SLOPE = 10.0
"""Slowdown per fraction of overcommitted memory: 10 % too much halves the speed."""
THRASH_MAX = 4.0
"""Upper bound on the slowdown by swapping; the model is meaningless beyond it."""


@dataclass(frozen=True, slots=True)
class NodeView:
    """The inputs to a node's price: ``k`` runnable threads, ``used`` and ``total`` bytes of memory, and ``cpus`` CPUs of relative
    ``speed``.
    """

    id: int
    name: str
    speed: float
    cpus: float
    k: float
    used: int
    total: int

    @classmethod
    def of(cls, n: NodeInfo, *, extra_k: float = 0.0, extra_mem: int = 0) -> Self:
        """Build a view from the gossip entry ``n``, adding the threads and bytes known to be in transit to that node."""
        k = n.load * n.cpus * n.speed + extra_k
        return cls(n.id, n.name, max(n.speed, 0.01), max(n.cpus, 0.01), k, max(0, n.mem_total - n.mem_free) + extra_mem, n.mem_total)

    @property
    def power(self) -> float:
        """Return the node's total CPU capacity in standard CPUs."""
        return self.speed * self.cpus

    def plus(self, k: float, mem: int) -> NodeView:
        """Return a copy with ``k`` more threads and ``mem`` more bytes; negative values subtract."""
        return NodeView(self.id, self.name, self.speed, self.cpus, max(0.0, self.k + k), max(0, self.used + mem), self.total)

    def fits(self, mem: int) -> bool:
        """Return whether the node has memory for ``mem`` more bytes."""
        return not self.total or self.used + mem <= self.total


def thrash(used: int, total: int) -> float:
    """Return a node's slowdown factor from swapping: 1 while ``used`` fits in ``total``, then 1 + 10 x the excess fraction, at most 4."""
    if not total or used <= total:
        return 1.0
    return min(THRASH_MAX, 1.0 + THRASH_SLOPE * (used - total) / total)


def rate_at(m: NodeView, k: float, used: int) -> float:
    """Return the speed, in standard CPUs, of each of ``k`` threads on node ``m`` with ``used`` bytes in use."""
    share = m.cpus / k if k > 1.0 else m.cpus
    r = m.speed * share if share < 1.0 else m.speed
    return r if used <= m.total or not m.total else r / thrash(used, m.total)


def price_at(m: NodeView, k: float, used: int, nodes: int) -> float:
    """Return the price of node ``m`` with ``k`` threads and ``used`` bytes, in a pool of ``nodes``. An idle node costs 0, however full."""
    if k <= 0:
        return 0.0
    headroom = float(nodes) ** (used / m.total - 1.0) if m.total else 0.0
    return k / rate_at(m, k, used) + headroom


def rate(m: NodeView) -> float:
    """Return the current speed of one thread on node ``m``, in standard CPUs."""
    return rate_at(m, m.k, m.used)


def price(m: NodeView, nodes: int) -> float:
    """Return the price of node ``m`` at its current load, in a pool of ``nodes``."""
    return price_at(m, m.k, m.used, nodes)


def added(m: NodeView, k: float, mem: int, nodes: int) -> float:
    """Return how much the price of node ``m`` rises when ``k`` threads and ``mem`` bytes arrive."""
    return price_at(m, m.k + k, m.used + mem, nodes) - price_at(m, m.k, m.used, nodes)


def saved(m: NodeView, k: float, mem: int, nodes: int) -> float:
    """Return how much the price of node ``m`` falls when ``k`` threads and ``mem`` bytes leave."""
    return price_at(m, m.k, m.used, nodes) - price_at(m, max(0.0, m.k - k), max(0, m.used - mem), nodes)
