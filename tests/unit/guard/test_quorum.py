"""Whatever is lost, late or said twice, and whoever is restarted: home and guard never both run a job, and one of them can."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from mig.guard import quorum
from mig.guard.quorum import Claims, Promise, allowed, begin, frees, leaves, may_take, on_lease_request, promise, release
from tests.support.models.explore import Explored, Step, explore

HOME, GUARD, THIRD = 1, 2, 3
P = 1
"""Moments for which a permission is good."""
CLAIMS, LEAVES = 2, 1
"""How many the guard makes at most, and how often home leaves; three of each and longer permissions find no more."""


class World(NamedTuple):
    """Permissions are told by the moments that are left of them.  What was asked may arrive at any time, and more than once."""

    third: bool
    """Whether there is a third node."""
    by_guard: int = 0
    by_third: int = 0
    """Home's permissions, as home counts them."""
    asked_guard: int = -1
    asked_third: int = -1
    """Home's last question, by what an answer to it would be worth."""
    left: int = 0
    """How often home has left."""
    away: bool = False
    """Home has given its word, and the guard has not answered it since."""
    gone: bool = False
    free: bool = False
    """Home has heard that the guard has left, and has not asked it since."""
    guard_gone: bool = False
    claims: Claims = Claims()
    guard_until: int = 0
    word_given: bool = False
    """To the guard's last claim, by the third."""
    word: Promise = Promise()
    third_until: int = 0

    def witnesses(self) -> set[int]:
        return {HOME, GUARD, THIRD} if self.third else {HOME, GUARD}

    def home_runs(self) -> bool:
        until = {GUARD: float(self.by_guard), THIRD: float(self.by_third)}
        return not self.gone and allowed(until, HOME, GUARD, self.witnesses(), left=self.away, free=self.free) > 0


def steps(w: World) -> Iterator[Step[World]]:
    passed = {n: max(0, getattr(w, n) - 1) for n in ("by_guard", "by_third", "guard_until", "third_until")}
    asked = {n: max(-1, getattr(w, n) - 1) for n in ("asked_guard", "asked_third")}
    yield Step("time passes", w._replace(**passed, **asked))
    yield from _home(w)
    yield from _guard(w)
    if w.third:
        yield from _third(w)


def _home(w: World) -> Iterator[Step[World]]:
    if w.gone:
        yield Step("home returns", w._replace(gone=False))
        return
    if not w.guard_gone:
        yield Step("home asks the guard", w._replace(asked_guard=P, free=False))
    if w.third:
        yield Step("home asks the third", w._replace(asked_third=P))
    if w.left < LEAVES:
        gone = w._replace(left=w.left + 1, away=True, gone=True, free=False, by_guard=0, by_third=0, asked_guard=-1, asked_third=-1)
        yield Step("home leaves in order", gone)


def _guard(w: World) -> Iterator[Step[World]]:
    if w.guard_gone:
        yield Step("the guard returns", w._replace(guard_gone=False, guard_until=P, word_given=False))
        return
    if (c := frees(w.claims)).free:
        left = w._replace(guard_gone=True, claims=c, asked_guard=-1)
        yield Step("the guard leaves in order", left)
        if not w.gone and not w.away:
            yield Step("the guard leaves in order, and home hears it", left._replace(free=True))
    if w.asked_guard >= 0:
        c = on_lease_request(w.claims, w.left if w.away else 0)
        then = w._replace(claims=c, word_given=w.word_given and c.open)
        if not c.taken:
            then = then._replace(guard_until=P)
            yield Step("the guard permits", then._replace(by_guard=max(w.by_guard, w.asked_guard), away=False))
        yield Step("the guard answers, and that is lost", then)
    for n in range(1, w.left + 1):
        yield Step(f"the guard hears that home has left ({n})", w._replace(claims=leaves(w.claims, n)))
    if w.claims.last < CLAIMS and (c := begin(w.claims, w.guard_until, 0)) != w.claims:
        yield Step(f"the guard begins claim {c.last}", w._replace(claims=c, word_given=False))
    if may_take(w.claims, {THIRD} if w.word_given else set(), HOME, GUARD, w.witnesses()):
        yield Step("the guard takes over", w._replace(claims=w.claims._replace(taken=True)))
    yield Step("the guard is restarted", w._replace(guard_until=P, word_given=False))


def _third(w: World) -> Iterator[Step[World]]:
    if w.asked_third >= 0 and not w.word.binds:
        yield Step("the third permits, and that is lost", w._replace(third_until=P))
        yield Step("the third permits", w._replace(third_until=P, by_third=max(w.by_third, w.asked_third)))
    for claim in range(1, w.claims.last + 1):
        word, wait = promise(w.word, claim, w.third_until, 0)
        yield Step(f"the third hears of claim {claim}", w._replace(word=word))
        if not wait and claim == w.claims.last and w.claims.open:
            yield Step(f"the third gives its word for claim {claim}", w._replace(word=word, word_given=True))
    for claim in range(1, w.claims.over + 1):
        yield Step(f"the third hears that claim {claim} is over", w._replace(word=release(w.word, claim)))
    yield Step("the third is restarted", w._replace(third_until=P))


def explored(third: bool) -> Explored[World]:
    return explore(World(third), steps, lambda w: "both run it" if w.claims.taken and w.home_runs() else "", _runs, 0)


def _runs(w: World) -> bool:
    return w.claims.taken or w.home_runs()


@pytest.mark.parametrize("third", [False, True])
def test_at_most_one_runs_it_and_one_can(third: bool, capsys: pytest.CaptureFixture[str]) -> None:
    found = explored(third)
    with capsys.disabled():
        print(f"\na guard among {2 + third} nodes: {found}")
    assert not found.wrong, str(found)


def test_whoever_sees_a_job_stand_still_learns_what_to_do() -> None:
    three = quorum.stalled_message("7-1-ab", HOME, GUARD, {1: "n1", 2: "n2", 3: "n3"})
    assert three == (
        "too few of n2, n3 answer, and its guard n2 may be running it: "
        "start one of them, or, if n2 stays off, mosctl recover --force 7-1-ab"
    )
    assert "its guard n2 does not answer" in quorum.stalled_message("7-1-ab", HOME, GUARD, {1: "n1", 2: "n2"})


def _hasty(word: Promise, claim: int, until: float, now: float) -> tuple[Promise, float]:
    return quorum.promise(word, claim, now, now)


def _stubborn(c: Claims, back: int = 0) -> Claims:
    return c._replace(back=max(c.back, back))


def _impatient(c: Claims, until: float, now: float) -> Claims:
    return quorum.begin(c, now, now)


def _forgetful(c: Claims, until: float, now: float) -> Claims:
    return quorum.begin(c._replace(free=False), until, now)


def _alone(*_: object) -> bool:
    return True


@pytest.mark.parametrize(
    ("name", "slip"),
    [("promise", _hasty), ("on_lease_request", _stubborn), ("begin", _impatient), ("begin", _forgetful), ("may_take", _alone)],
    ids=["word", "claim", "wait", "free", "majority"],
)
def test_what_would_be_wrong_is_found(name: str, slip: Callable[..., object], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), name, slip)
    found = explored(third=True)
    assert found.wrong == "both run it", str(found)
    assert found.story
