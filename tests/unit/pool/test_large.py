"""The goals of a large pool, simulated from a fixed seed (docs/internals/gossip-figures.md has more of them)."""

from __future__ import annotations

import pytest
from omdev.poolsim import scenes
from omdev.poolsim.world import World

from mig.pool.timing import Timing
from tests.support.waiting import some


@pytest.mark.thorough
def test_a_hundred_nodes_meet_the_goals() -> None:
    f = scenes.Figures(100)
    scenes.calm(f, Timing(), 3, seconds=2, deaths=1)
    _goals(f)


@pytest.mark.thorough
def test_a_cut_that_ends_is_no_storm() -> None:
    """Each half of a hundred comes back to the other at once: fifty news for everybody, and each would be three datagrams."""
    w = World(100, Timing(), 1)
    w.acquaint()
    w.run(3)
    w.network.side = {i: 1 for i in w.nodes if i % 2}
    w.run(23)
    w.network.side = {}
    before_heal = {i: p.members.incarnation for i, p in w.nodes.items()}
    most = 0
    for _ in range(30):
        before = w.datagrams
        w.run(w.now + 0.5)
        most = max(most, w.datagrams - before)
    assert most / 100 < 25  # 185 when each is passed on by itself, 46 when all have to refute; 6 at rest
    assert sum(p.members.incarnation > before_heal[i] for i, p in w.nodes.items()) < 10
    assert all(len(p.table.up()) == 99 for p in w.nodes.values())


@pytest.mark.thorough
def test_a_node_that_was_cut_off_alone_sees_all_others_soon_and_few_refute() -> None:
    w = World(100, Timing(), 1)
    w.acquaint()
    w.run(3)
    w.network.side = {1: 1}
    w.run(40)
    assert not w.nodes[1].table.up()
    w.network.side = {}
    before = {i: p.members.incarnation for i, p in w.nodes.items()}
    w.run(w.now + 3)
    assert all(len(p.table.up()) == 99 for p in w.nodes.values())
    assert sum(p.members.incarnation != before[i] for i, p in w.nodes.items()) < 10


@pytest.mark.parametrize("nodes", some([(150,), (300,)], (150,)))
@pytest.mark.thorough
def test_a_few_that_are_cut_off_together_do_not_hold_each_other_for_dead(nodes: int) -> None:
    """A fiftieth of them: each hears its own side so seldom that it may take itself for alone."""
    f = scenes.Figures(nodes)
    scenes.partitioned(f, Timing(), 1, seconds=20, every=50)
    assert set(f.false_deaths.values()) == {(0, 0)}
    assert f.healed <= 5


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_thousand_nodes_meet_the_goals() -> None:
    f = scenes.Figures(1000)
    scenes.calm(f, Timing(), 1, seconds=10, deaths=2)
    _goals(f)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_nobody_dies_in_a_thousand_of_stalls_or_of_lost_datagrams() -> None:
    f = scenes.Figures(1000)
    scenes.stalls(f, Timing(), 1, seconds=30)
    scenes.lossy(f, Timing(), 1, 0.1, seconds=30)
    scenes.lossy(f, Timing(), 1, 0.3, seconds=15)
    assert set(f.false_deaths.values()) == {(0, 0)}


@pytest.mark.long
@pytest.mark.parametrize("seconds", [8, 12])
def test_nobody_dies_of_a_short_cut(seconds: float) -> None:
    """Each half has begun to bury the other, and not all know of whom they are cut off: their word of deaths kills nobody."""
    f = scenes.Figures(500)
    scenes.partitioned(f, Timing(), 1, seconds=seconds)
    assert list(f.false_deaths.values()) == [(0, 0)] and f.healed < 20


def _goals(f: scenes.Figures) -> None:
    ages = sorted(f.ages)
    assert ages[int(len(ages) * 0.95)] <= 5
    assert 2 * f.bytes_s <= 30_000
    assert max(f.death) <= 10 and max(f.leave) <= 3 and max(f.join) <= 10
