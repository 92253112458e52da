"""The offset of a guest's clocks from home's."""

from __future__ import annotations

import os

from mig.agent.clocks import caught_up, resumed
from mig.checkpoints.disk import About, State
from mig.model import ProcessFacts

S = 10**9
FACTS = ProcessFacts(17, 0, "old", "job", 1000, 1000, 1, 17, 17, 0, 0, [17], [17])
ABOUT = About(17, 9000 * os.sysconf("SC_CLK_TCK"), "old", "job", 1000, 1000, began=50_000.0)
STATE = State(FACTS, 50_100.0, "n2", clocks=[8100 * S, 9100 * S], ahead=[3, 4], boot="old")


def test_it_grows_only_when_the_guest_is_ahead() -> None:
    assert caught_up((0, 0), guest=(115, 199), home=(100, 200)) == (15, 0)
    assert caught_up((15, 0), guest=(114, 199), home=(100, 200)) == (15, 0)


def test_in_the_same_boot_it_stays() -> None:
    assert resumed(STATE, ABOUT, "old", (1, 2), 0.0) == (3, 4)


def test_in_another_boot_the_clocks_continue_by_wall_time() -> None:
    assert resumed(STATE, ABOUT, "new", (20 * S, 20 * S), 50_160.0) == (8140 * S, 9140 * S)
    assert resumed(STATE, ABOUT, "guard", (99_000 * S, 99_000 * S), 50_160.0) == (-90_840 * S, -89_840 * S)


def test_a_wall_clock_that_is_behind_does_not_set_them_back() -> None:
    assert resumed(STATE, ABOUT, "new", (20 * S, 20 * S), 0.0) == (8080 * S, 9080 * S)


def test_clocks_that_were_not_recorded_are_estimated_from_the_start_time() -> None:
    assert resumed(State(FACTS, 50_100.0, "n2"), ABOUT, "new", (20 * S, 20 * S), 50_160.0) == (9145 * S, 9145 * S)
