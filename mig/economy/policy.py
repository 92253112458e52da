"""Price queries outside the balancer: which node is best for a process, and what each node would cost it."""

from __future__ import annotations

from collections.abc import Iterable

from mig.economy.judge import Candidate, Knobs, Verdict, judge
from mig.economy.price import NodeView, added, price, rate, saved
from mig.messages.rows import Price

__all__ = ["Candidate", "Knobs", "Verdict", "judge", "order_for_start", "prices"]


def order_for_start(nodes: Iterable[NodeView], k: float, mem: int) -> list[NodeView]:
    """Sort ``nodes`` by what a new job with ``k`` threads and ``mem`` bytes would cost on each, cheapest first."""
    views = list(nodes)
    return sorted(views, key=lambda n: (not n.fits(mem), added(n, k, mem, len(views)), -n.speed, n.id))


def prices(views: Iterable[NodeView], k: float, mem: int, here: int) -> list[Price]:
    """Return the rows of ``mosctl why``: each node's price, what the process adds there (or saves by leaving node ``here``), and its
    speed.
    """
    rows: list[Price] = []
    all_views = list(views)
    n = len(all_views)
    for v in all_views:
        present = v.id == here
        after = v if present else v.plus(k, mem)
        margin = saved(v, min(k, v.k), mem, n) if present else added(v, k, mem, n)
        rows.append(
            {"node": v.name, "here": present, "price": round(price(v, n), 3), "marginal": round(margin, 3), "rate": round(rate(after), 3)}
        )
    return rows
