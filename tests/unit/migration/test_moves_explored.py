"""Every way in which a move can go, whatever fails and whenever: one copy runs, or home knows that the guest is lost.

The source's state machine and the destination's verdict are the product's own; what is around them is modelled after the code.  The world
is one process, its move and the next order, with any number of mishaps: connections that end, answers that are late, time-outs,
cancellations, the death of each process, power failures.  No state is left out, so there is no larger bound to be tried.
"""

from __future__ import annotations

import pytest

from tests.support.models.explore import Explored, explore
from tests.support.models.move_partners import over, steps, wrong
from tests.support.models.move_world import Leg, Rules, Slip, World, begun


def explored(leg: Leg, slip: Slip | None = None, mishaps: int = 99) -> Explored[World]:
    rules = Rules(leg, slip)
    return explore(begun(rules), lambda w: steps(rules, w), wrong, over, mishaps)


@pytest.mark.parametrize("leg", Leg)
def test_whatever_fails_one_copy_runs_or_the_guest_is_known_as_lost(leg: Leg, capsys: pytest.CaptureFixture[str]) -> None:
    found = explored(leg)
    with capsys.disabled():
        print(f"\na move {leg.value}: {found}")
    assert not found.wrong, str(found)


@pytest.mark.parametrize("leg", Leg)
def test_where_nothing_fails_both_journals_are_forgotten(leg: Leg) -> None:
    rules = Rules(leg)
    found = explore(begun(rules), lambda w: steps(rules, w), wrong, lambda w: over(w) and not w.notes, mishaps=0)
    assert not found.wrong, str(found)


TWICE = "two copies run"
STUCK = "nothing leads to an end any more"


@pytest.mark.parametrize(
    ("slip", "leg", "consequence"),
    [
        (Slip.TOMBSTONE_FIRST, Leg.ON, TWICE),
        (Slip.ABORTED_WHILE_PENDING, Leg.HOME, TWICE),
        (Slip.GO_FIRST, Leg.FIRST, TWICE),
        (Slip.THAW_IN_DOUBT, Leg.ON, TWICE),
        (Slip.COMMIT_OVERLOOKED, Leg.FIRST, TWICE),
        (Slip.ORIGINAL_LEFT, Leg.FIRST, STUCK),
        (Slip.TWO_HELPERS, Leg.FIRST, TWICE),
        (Slip.OUTCOME_LEFT, Leg.FIRST, STUCK),
        (Slip.HOME_UNTOLD, Leg.FIRST, "the process goes on from before what it has done elsewhere"),
        (Slip.SAME_NUMBER, Leg.ON, "the guest is lost, and nobody has died with whom it may be"),
    ],
)
def test_what_would_be_wrong_is_found(slip: Slip, leg: Leg, consequence: str) -> None:
    found = explored(leg, slip)
    assert found.wrong == consequence, str(found)
    assert found.story
