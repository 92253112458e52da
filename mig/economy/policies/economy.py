"""The default policy, ``economy``: it weighs opportunity cost, expected remaining life and the cost of a move, and relieves memory
first.
"""

from __future__ import annotations

from collections.abc import Iterator

from mig.economy import usher
from mig.economy.judge import Candidate, judge
from mig.economy.policies.base import Policy, Situation, Suggestion, cheapest
from mig.economy.price import NodeView, added, saved


class Economy(Policy):
    """The policy that starts a job where the price rises least, and prefers the moves with the most gain per second of moving."""

    name = "economy"
    priced = True

    def start(self, job: Candidate, s: Situation) -> Iterator[NodeView]:
        yield from cheapest(job, [s.me, *s.others], s.nodes)

    def cost(self, job: Candidate, node: NodeView, s: Situation) -> float:
        return added(node, job.k, job.rss, s.nodes) + (0.0 if node.fits(job.rss) else 1e9)

    def suggest(self, s: Situation) -> Iterator[Suggestion]:
        if usher.shortage(s.me, s.knobs.mem_reserve):
            for c, t in usher.places(s.me, s.others, s.candidates, s.knobs.mem_reserve, s.nodes):
                v = judge(s.me, t, c, s.knobs, s.nodes, active=s.active, lasted=s.lasts(t))
                if v.send_s < usher.LONG_S or v.gain > 0:
                    yield Suggestion(c, t, "memory", v)
            return
        yield from propose(s)


def propose(s: Situation) -> list[Suggestion]:
    """Return all moves that pay according to gossip, ordered by gain per second of moving. Ties go by PID and node id, for determinism.

    Ordering by gain per byte ignores a move's fixed cost: small processes would always go first, and a large multithreaded one would
    never move. For the same reason the order leaves out the age-independent :data:`mig.economy.judge.NEW_S`.
    """
    found: list[tuple[float, float, int, int, Suggestion]] = []
    for k in {c.k for c in s.candidates}:
        group = [c for c in s.candidates if c.k == k]
        # a bound for the whole group leaves out most targets without a look at its members
        epsilon = min(s.knobs.epsilon_placed if c.placed else s.knobs.epsilon_home for c in group)
        here = s.me if s.me.k >= k else s.me.plus(k - s.me.k, 0)
        most, least = saved(here, k, max(c.rss for c in group), s.nodes), min(c.rss for c in group)
        drawn = any(c.drag for c in group)
        for t in s.others:
            if not drawn and most <= added(t, k, least, s.nodes) * (1 + epsilon):
                continue
            for c in group:
                if c.only and t.name not in c.only:
                    continue
                v = judge(s.me, t, c, s.knobs, s.nodes, active=s.active, lasted=s.lasts(t))
                if v.pays:
                    kind = "home" if c.drag and t.name == c.home else "load"
                    found.append((-v.sure / (v.cost + v.send_s), v.added, c.pid, t.id, Suggestion(c, t, kind, v)))
    return [f[-1] for f in sorted(found, key=lambda f: f[:4])]
