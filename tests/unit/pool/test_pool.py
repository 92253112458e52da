"""The pool's machine in a virtual world: joins, leaves, deaths, stalls, partitions, lost datagrams, versions of the wire."""

from __future__ import annotations

import dataclasses
import math
import os
import subprocess
import sys

import pytest
from omdev.poolsim.world import World

from mig.model import NodeInfo
from mig.pool import wire
from mig.pool.actions import Changed
from mig.pool.message import (
    ACK,
    ASK,
    DEAD,
    HELLO,
    LEFT,
    NEWS,
    PING,
    SUSPECT,
    Load,
    Message,
    Rumor,
    Sample,
)
from mig.pool.pool import Pool
from mig.pool.suspicion import duration
from mig.pool.timing import memberlist
from tests.support.models.pool_world import LAN, everybody_sees, seen, states, world
from tests.support.waiting import some

# -- finding each other -----------------------------------------------------------------------------------------------------------


def test_multicast_hellos_make_a_pool_in_two_seconds() -> None:
    w = world(12, known=False, multicast=True)
    w.run(2)
    assert all(states(w, v) == dict.fromkeys(range(1, 13), "alive") for v in w.nodes)


def test_one_seed_is_enough_without_multicast() -> None:
    w = world(0, known=False)
    for i in range(1, 13):
        w.add(i, seeds=[1], start=i / 10)
    w.run(5)
    assert all(len(states(w, v)) == 12 for v in w.nodes)


@pytest.mark.thorough
def test_a_hello_to_the_group_is_not_answered_by_all_of_a_large_pool() -> None:
    w = World(100, LAN, 1, multicast=True)
    w.acquaint()
    w.run(2)
    r = dataclasses.replace(w.nodes[1].members.own_record(), id=101, addr="10.0.0.101", incarnation=1_700_000_100_000)
    hello = Message(HELLO, sender=101, records=[r])
    outcomes = [p.datagram(w.now + w.offsets[i], ("10.0.0.101", 7230), hello, group=True) for i, p in w.nodes.items()]
    assert 2 <= sum(len(o.sends) for o in outcomes) <= 25
    w.add(101)
    w.run(7)
    assert everybody_sees(w, 101, "alive") and len(states(w, 101)) == 101


def test_another_node_with_our_id_is_noticed() -> None:
    w = world(2)
    w.run(1)
    twin = NodeInfo(1, "twin", "10.9.9.9", port=7230, incarnation=5, boot="other")
    w.nodes[1].datagram(w.now + w.offsets[1], ("10.9.9.9", 7230), Message(HELLO, sender=1, records=[twin]))
    assert w.nodes[1].clash == "10.9.9.9"


# -- what travels -----------------------------------------------------------------------------------------------------------------


def test_loads_travel() -> None:
    w = world(20)
    w.run(3)
    w.nodes[2].me.guests, w.nodes[2].me.accepting, w.nodes[2].me.pool, w.nodes[2].me.psi_cpu = 7, False, "leaving", 12.5
    w.run(8)
    n = seen(w, 19, 2)
    assert (n.guests, n.accepting, n.pool, n.psi_cpu, n.psi_mem) == (7, False, "leaving", 12.5, -1.0)
    assert n.load == pytest.approx(w.nodes[2].me.load, abs=0.5) and n.age_s < 4


def test_a_changed_record_reaches_all() -> None:
    w = world(20)
    w.run(3)
    w.nodes[2].me.why_not = "somebody is logged in"
    w.run(7)
    assert all(seen(w, v, 2).why_not == "somebody is logged in" for v in w.nodes)


def test_urgent_news_need_no_interval() -> None:
    w = world(60)
    w.run(5)
    p = w.nodes[3]
    p.me.accepting = False
    w._apply(3, p.urgent(w.now + w.offsets[3], p.me))
    w.run(w.now + 0.05)
    assert sum(not seen(w, v, 3).accepting for v in w.nodes if v != 3) > 45
    w.run(w.now + 3)
    assert all(not seen(w, v, 3).accepting for v in w.nodes if v != 3)


@pytest.mark.thorough
def test_what_comes_in_a_crowd_is_gathered_and_nothing_of_it_is_lost() -> None:
    w = world(200)
    w.run(3)
    p, now = w.nodes[1], w.now + w.offsets[1]
    source = p.table.address(2)
    for i in range(150):  # more than one datagram holds
        p.table.made[i + 40] -= 1000  # nobody has heard of them for long
        p.datagram(now, source, Message(NEWS, 2, rumors=[Rumor(i + 40, p.table.incarnations[i + 40], SUSPECT, 2)]))
        p.table.suspects[i + 40].since -= LAN.suspect_s  # and it was suspect for as long as it takes
    sends = []
    for i in range(150):
        death = Rumor(i + 40, p.table.incarnations[i + 40], DEAD, 2)
        sends.append([s.message for s in p.datagram(now, source, Message(NEWS, 2, urgent=True, rumors=[death])).sends])
    passed = [[m for m in out if m.urgent] for out in sends]
    assert [len(out) for out in passed] == [3] + [0] * 149  # the first waits for nothing
    told = {r.id for m in passed[0] for r in m.rumors}
    rounds = 0
    while p.news.due() < math.inf:
        now, rounds = p.news.due(), rounds + 1
        out = [s.message for s in p.tick(now, p.me).sends if s.message.urgent]
        assert len(out) == 3
        told |= {r.id for m in out for r in m.rumors}
        assert all(wire.size(m) <= wire.BUDGET for m in out)
    assert told == set(range(40, 190)) and rounds == 2
    assert now - (w.now + w.offsets[1]) == pytest.approx(2 * LAN.gather_s)


def test_leaving_is_told_at_once() -> None:
    w = world(12)
    w.run(3)
    w.leave(4)
    w.run(w.now + 0.1)
    assert everybody_sees(w, 4, "left")


def test_a_small_pool_at_rest_says_little_and_all_at_once_when_something_changes() -> None:
    """Probes and their answers carry the loads, so a second costs a node three datagrams; a rumour makes it more talkative."""
    w = world(12)
    w.run(10)
    before = w.datagrams
    w.run(20)
    assert 2.9 * 120 <= w.datagrams - before <= 3.6 * 120
    assert all(seen(w, v, n).age_s < 4 for v in w.nodes for n in w.nodes if n != v)
    w.nodes[2].me.why_not = "blocked"
    before = w.datagrams
    w.run(22)
    assert w.datagrams - before > 2 * 3.6 * 12
    assert all(seen(w, v, 2).why_not == "blocked" for v in w.nodes)


# -- life and death ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("count", "seconds"), some([(2, 8), (3, 8), (12, 8), (60, 10)], (2, 8), (12, 8), others=pytest.mark.thorough))
def test_a_death_is_known_to_all_soon(count: int, seconds: float) -> None:
    w = world(count)
    w.run(5)
    w.kill(2)
    w.run(w.now + seconds)
    assert everybody_sees(w, 2, "dead")
    assert all(s == "alive" for v in w.living() for i, s in states(w, v).items() if i != 2)


def test_a_restarted_node_is_rebooted_for_all() -> None:
    w = world(8)
    w.run(3)
    w.kill(2)
    w.run(20)
    changes = []
    w.watch = lambda viewer, c: changes.append((viewer, c.rebooted, c.before, c.state))
    w.dead.discard(2)
    w.add(2, seeds=[1])
    w.run(25)
    assert everybody_sees(w, 2, "alive")
    assert sorted(v for v, rebooted, _, state in changes if rebooted and state == "alive") == [1, 3, 4, 5, 6, 7, 8]


def two_are_dead() -> tuple[World, Pool, float]:
    """Eight nodes of which 2 and 3 are dead, the first of them, and its time."""
    w = world(8)
    w.run(5)
    w.kill(2)
    w.kill(3)
    w.run(20)
    assert states(w, 1)[2] == states(w, 1)[3] == "dead"
    return w, w.nodes[1], w.now + w.offsets[1]


def test_a_sample_that_was_made_after_a_death_takes_it_back() -> None:
    w, p, now = two_are_dead()
    number, since = p.table.samples[2].number, p.table.gone[2]  # type: ignore[union-attr]
    changes: list[Changed] = []

    def tell(node: int, number: int, made: float) -> str:
        m = Message(NEWS, 4, loads=[(round((now - made) * 10), [Sample(node, number, Load())])])
        changes.extend(p.datagram(now, p.table.address(4), m).changes)
        return states(w, 1)[node]

    assert tell(2, number + 1, since + 0.5) == "dead"  # ages are not exact
    assert tell(2, number + 1, since + 5) == "dead"  # no news: it was told already
    assert tell(2, number + 2, since + 2) == "alive"
    assert [(c.node.id, c.before, c.rebooted) for c in changes] == [(2, "dead", False)]
    # for others it is still dead, who tell so
    death = Rumor(2, p.table.incarnations[2], DEAD, 4)
    p.table.made[2] -= 200
    p.datagram(now, p.table.address(4), Message(NEWS, 4, rumors=[death]))
    assert states(w, 1)[2] == "alive"
    p.datagram(now + LAN.returned_s, p.table.address(4), Message(NEWS, 4, rumors=[death]))
    assert states(w, 1)[2] == "suspect"  # until its time is over
    p.table.set_state(3, LEFT)
    p.table.gone[3] = since
    assert tell(3, p.table.samples[3].number + 1, now) == "left"  # type: ignore[union-attr]


def test_a_datagram_of_a_node_that_was_held_for_dead_takes_its_death_back_and_it_need_not_refute() -> None:
    w, p, now = two_are_dead()

    def hear(node: int, at: float) -> list[Rumor]:
        out = p.datagram(at, p.table.address(node), Message(PING, node, 7))
        return [r for s in out.sends for r in s.message.rumors if r.id == node]

    p.table.gone[2] = now - 0.5
    assert [r.state for r in hear(2, now)] == [DEAD]  # it may have been under way when it died: it is told, and can refute
    p.table.gone[2] = now - 5
    p.members.rumors.add(Rumor(2, p.table.incarnations[2], DEAD, 1))
    assert hear(2, now) == [] and states(w, 1)[2] == "alive"
    assert [r for r in p.members.rumors.take(100, 9) if r.id == 2] == []  # nor are others told
    p.table.set_state(3, LEFT)
    p.table.gone[3] = now - 5
    assert [r.state for r in hear(3, now)] == [LEFT] and states(w, 1)[3] == "left"


def test_a_stalled_node_is_suspect_and_never_dead() -> None:
    w = world(12)
    w.run(5)
    changes = []
    w.watch = lambda viewer, c: changes.append((viewer, c.node.id, c.state))
    w.stall(5, 20)
    w.run(24.9)
    assert everybody_sees(w, 5, "suspect")
    w.run(27)
    assert everybody_sees(w, 5, "alive") and all(s == "alive" for s in states(w, 5).values())
    assert [c for c in changes if c[2] == "dead"] == []


def test_two_stalling_nodes_do_not_declare_each_other_dead() -> None:
    """Node 1's own stalls slow its probes down, and it hears from nobody."""
    w = world(2)
    w.run(5)
    changes = []
    w.watch = lambda viewer, c: changes.append(c.state)
    w.stall(2, 44)
    for second in range(12, 32, 4):
        w.run(second)
        w.stall(1, 3.5)
    w.run(60)
    assert "dead" not in changes and everybody_sees(w, 2, "alive")


def test_our_own_sleep_kills_nobody() -> None:
    """A laptop that was suspended: the others have declared it dead, it blames nobody, and all see each other soon after."""
    w = world(6)
    w.run(5)
    changes = []
    w.watch = lambda viewer, c: changes.append((viewer, c.node.id, c.state))
    w.stall(3, 120)
    w.network.side = {3: 1}  # a suspended machine does not answer knocks either
    w.run(124)
    assert everybody_sees(w, 3, "dead")
    w.network.side = {}
    w.run(135)
    assert everybody_sees(w, 3, "alive") and set(states(w, 3).values()) == {"alive"}
    assert [c for c in changes if c[0] == 3] == []


def test_one_that_is_cut_off_sees_all_others_dead_soon() -> None:
    w = world(12)
    w.run(5)
    w.network.side = {7: 1}
    w.run(14)
    assert states(w, 7) == {i: "alive" if i == 7 else "dead" for i in range(1, 13)}
    w.network.side = {}
    w.run(22)
    assert all(set(states(w, v).values()) == {"alive"} for v in w.nodes)


def test_a_partition_heals_without_multicast() -> None:
    w = world(12)
    w.run(5)
    w.network.side = dict.fromkeys(range(7, 13), 1)
    w.run(35)
    assert states(w, 1) == {i: "alive" if i < 7 else "dead" for i in range(1, 13)}
    w.network.side = {}
    w.run(47)
    assert all(set(states(w, v).values()) == {"alive"} for v in w.nodes)


@pytest.mark.thorough
def test_a_tenth_of_all_datagrams_lost_kills_nobody() -> None:
    w = world(30)
    w.network.loss = 0.1
    dead = []
    w.watch = lambda viewer, c: dead.append(c) if c.state == "dead" else None
    w.run(40)
    assert dead == []


def test_a_probe_is_sent_again_while_it_is_not_answered() -> None:
    p = world(9).nodes[1].probes
    node, first = p.start(100.0) or (0, Message(NEWS))
    kinds: dict[float, list[int]] = {}
    for quarter in range(1, 4):
        at = p.due()
        assert at == 100 + quarter / 4
        kinds[at] = [m.kind for to, m in p.look(at)[0] if m.number == first.number and (m.kind != PING or to == node)]
    assert kinds == {100.25: [PING], 100.5: [PING, *[ASK] * LAN.helpers], 100.75: [PING]}
    assert p.look(101.0) == ([], [], [node])
    node, first = p.start(102.0) or (0, Message(NEWS))
    p.answered(Message(ACK, node, first.number))
    assert p.look(103.0) == ([], [], []) and p.due() == math.inf


def test_dead_nodes_are_forgotten() -> None:
    w = World(3, dataclasses.replace(LAN, forget_s=20.0), 1)
    w.acquaint()
    w.run(3)
    w.kill(2)
    w.run(40)
    assert set(states(w, 1)) == {1, 3}


def test_a_lost_rumor_is_repaired() -> None:
    w = world(10)
    w.run(3)
    p = w.nodes[4]
    for q in w.nodes.values():
        q.members.rumors.forget(4)
    p.me.why_not = "repaired"
    p._update_self(w.now + w.offsets[4], p.me)
    p.members.rumors.forget(4)
    w.run(60)
    assert all(seen(w, v, 4).why_not == "repaired" for v in w.nodes)


REPEATED = """
from mig.pool.timing import Timing
from omdev.poolsim.world import World
w = World(30, Timing(), 7)
w.acquaint()
w.network.loss = 0.3
w.run(20)
print(w.datagrams, sorted(w.sent.items()))
"""


@pytest.mark.thorough
def test_the_same_seed_gives_the_same_world_whatever_order_python_gives_its_sets() -> None:
    """So that published figures can be had again: no chance but the seed's."""
    a, b = (
        subprocess.run(
            [sys.executable, "-c", REPEATED], env={**os.environ, "PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        )
        for seed in "12"
    )
    assert a.stdout == b.stdout and len(a.stdout) > 100


def test_suspicion_is_shorter_the_more_confirm_it() -> None:
    times = [duration(c, 100, 4.0, 24.0) for c in range(4)]
    assert times[0] == 24.0 and times == sorted(times, reverse=True) and times[2] == times[3] == 4.0
    assert duration(0, 3, 4.0, 24.0) == 4.0, "nobody is there who could confirm it"
    assert memberlist().suspicion(1000) == (12.0, 72.0)


@pytest.mark.parametrize("count", [2, 3, 12])
def test_a_busy_node_is_not_called_suspect_each_time_that_it_is_late(count: int) -> None:
    """It gets no CPU for two and a half seconds now and then: its kernel answers, and that is known before anybody is told."""
    w = world(count)
    w.run(5)
    changes = []
    w.watch = lambda viewer, c: changes.append((viewer, c.node.id, c.state))
    for at in range(6, 60, 5):
        w.at(at, lambda i: w.stall(i, 2.5), 2)
    w.run(60)
    assert changes == []
    w.stall(2, 20)  # it stands still altogether: that is told
    w.run(68)
    assert everybody_sees(w, 2, "suspect")


def test_a_node_that_is_gone_is_suspect_at_once() -> None:
    w = world(12)
    w.run(5)
    w.kill(2)
    w.run(8)
    assert everybody_sees(w, 2, "suspect")


def test_who_dies_while_it_is_busy_is_not_asked_for_ever() -> None:
    w = world(5)
    w.run(5)
    w.stall(2, 100)
    w.run(7.5)
    assert any(2 in w.nodes[v].members.busy for v in (1, 3, 4, 5))
    w.kill(2)
    w.run(30)
    assert everybody_sees(w, 2, "dead") and not any(w.nodes[v].members.busy for v in (1, 3, 4, 5))
