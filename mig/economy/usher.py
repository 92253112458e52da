"""Memory ushering: before a node swaps, the smallest process that ends the shortage goes to where it fits best.

The rule of MOSIX (Barak & Braverman, *Memory ushering in a scalable computing cluster*, Microprocessors and Microsystems 22, 1998): memory
comes before load, because a node that swaps is slower than any queue.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from mig.economy.judge import Candidate
from mig.economy.price import NodeView, added

LONG_S = 5.0
"""Transfer time in seconds above which a move for memory must also pay. A process in transit occupies memory at both ends, which on a
slow link makes a shortage worse.
"""
TRIED = 4
"""Maximum number of processes for which a target is sought in one decision."""


def shortage(me: NodeView, reserve: int) -> int:
    """Return the bytes that node ``me`` must free to keep ``reserve`` bytes of headroom, or 0."""
    return max(0, me.used + reserve - me.total) if me.total else 0


def order(candidates: Iterable[Candidate], need: int) -> list[Candidate]:
    """Sort ``candidates`` for eviction: first those that free ``need`` bytes, smallest first, then the others, largest first."""
    return sorted(candidates, key=lambda c: (c.rss < need, c.rss if c.rss >= need else -c.rss, c.pid))


def places(
    me: NodeView, others: Iterable[NodeView], candidates: Iterable[Candidate], reserve: int, nodes: int
) -> Iterator[tuple[Candidate, NodeView]]:
    """Yield (process, target) pairs that would relieve a memory shortage, best first; none if there is no shortage.

    Targets must keep ``reserve`` bytes free, and are ordered by how little their price rises.
    """
    need = shortage(me, reserve)
    if not need:
        return
    targets = list(others)
    for c in order(candidates, need)[:TRIED]:
        fit = [t for t in targets if t.fits(c.rss + reserve) and (not c.only or t.name in c.only)]
        yield from ((c, t) for t in sorted(fit, key=lambda t: (added(t, c.k, c.rss, nodes), t.id)))
