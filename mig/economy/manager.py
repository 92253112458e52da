"""Runs a policy: prices its suggestions, limits concurrent moves, and has each target confirm its state before anything moves.

:func:`moves` and :func:`start` are generators that yield requests and are sent the answers. So the daemon, over sockets, and the
simulator, directly, make the same decisions.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, replace

from mig.economy.judge import NEW_S, Candidate, Verdict, hold_up, judge
from mig.economy.policies.base import Policy, Situation, Suggestion
from mig.economy.price import NodeView

MOVES = 2
"""Maximum number of moves per decision; more would only share the same link."""


@dataclass(frozen=True, slots=True)
class Ask:
    """A request for the live state of node ``node``, counting all reservations except that of ``candidate``.

    The answer is None if the node is silent or accepts no guests.
    """

    node: int
    candidate: Candidate


@dataclass(frozen=True, slots=True)
class Enact:
    """A request to reserve capacity and start a move; the answer is whether it started. ``target`` is the live state, if that was
    queried.
    """

    candidate: Candidate
    target: NodeView
    verdict: Verdict
    kind: str


AWAY = 0.1
"""Price margin by which another node must beat home for a new job, so that a difference in free memory alone causes no remote start."""


class Dialogue[S, A, R]:
    """The driver of a decision generator. ``step`` is the pending request, or None once the decision is made and ``result`` is set.

    The caller carries out each step and passes the outcome to :meth:`answer`.
    """

    def __init__(self, decision: Generator[S, A | None, R]) -> None:
        self._decision = decision
        self.result: R | None = None
        self.step: S | None = None
        self.answer(None)

    def answer(self, answer: A | None) -> None:
        """Send the answer to the pending ``step``, and advance to the next one."""
        try:
            self.step = self._decision.send(answer)
        except StopIteration as e:
            self.step, self.result = None, e.value


Moves = Generator["Ask | Enact", "NodeView | bool | None"]
Start = Generator[Ask, "NodeView | None", list[NodeView]]


def moves(policy: Policy, s: Situation, *, most: int = MOVES) -> Moves:
    """Drive one decision of ``policy``: up to ``most`` moves, each confirmed by its target."""
    live: dict[int, NodeView] = {}
    for _ in range(most):
        if not s.candidates or not s.others:
            return
        done = yield from _one(policy, s, live)
        if done is None:
            return
        s = _after(s, done)
        live.pop(done.target.id, None)  # its next answer counts the place that it has just reserved


def _one(policy: Policy, s: Situation, live: dict[int, NodeView]) -> Generator[Ask | Enact, NodeView | bool | None, Enact | None]:
    asked: set[int] = set()
    for x in policy.suggest(s):
        t: NodeView | None = x.target
        if policy.asks:
            if x.target.id not in asked and len(asked) >= policy.asks:
                continue
            asked.add(x.target.id)
            if x.target.id not in live:
                answer = yield Ask(x.target.id, x.candidate)
                if not isinstance(answer, NodeView):
                    continue
                live[x.target.id] = answer
            t = live[x.target.id]
        assert t is not None
        v = judge(s.me, t, x.candidate, s.knobs, s.nodes, active=s.active, lasted=s.lasts(t))
        if not _wanted(policy, x, t, v, s):
            continue
        enact = Enact(x.candidate, t, v, x.kind)
        if (yield enact) is True:
            return enact
    return None


def _wanted(policy: Policy, x: Suggestion, t: NodeView, v: Verdict, s: Situation) -> bool:
    if x.kind == "memory":
        return t.fits(x.candidate.rss + s.knobs.mem_reserve)  # a node that swaps sends away whatever the price says
    return v.pays if policy.priced else True


def _after(s: Situation, done: Enact) -> Situation:
    """Return situation ``s`` as it is once the move ``done`` has started."""
    k, mem = done.candidate.k, done.candidate.rss
    others = [t.plus(k, mem) if t.id == done.target.id else t for t in s.others]
    candidates = [c for c in s.candidates if c.pid != done.candidate.pid]
    local = max(0.0, s.local - k)
    return replace(s, me=s.me.plus(-k, -mem), others=others, candidates=candidates, active=s.active + 1, local=local)


def start(policy: Policy, job: Candidate, s: Situation) -> Start:
    """Rank the nodes on which a new job may start, best first, by the live state of those queried. The list always includes home."""
    answers: list[tuple[float, int, NodeView]] = []
    if policy.asks > 1:  # home's state is known without a query
        answers.append((policy.cost(job, s.me, s), 0, s.me))
    for n in policy.start(job, s):
        if n.id == s.me.id:
            if not answers:
                answers.append((policy.cost(job, s.me, s), 0, s.me))
        elif not policy.asks:
            return [n, s.me]
        elif (live := (yield Ask(n.id, job))) is not None:
            journey = AWAY + hold_up(s.me, s.me.k, live, live.k + job.k, s.knobs) / NEW_S
            answers.append((policy.cost(job, live, s) + journey, len(answers), live))
        if len(answers) >= policy.asks + (policy.asks > 1):
            break
    found = [a[-1] for a in sorted(answers, key=lambda a: a[:2])]
    return found if any(n.id == s.me.id for n in found) else [*found, s.me]
