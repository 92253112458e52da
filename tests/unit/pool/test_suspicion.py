"""Who judges a node that does not answer, after how long, and whose word about a death is believed."""

from __future__ import annotations

import dataclasses

import pytest
from omdev.poolsim.world import World

from mig.pool.actions import Actions
from mig.pool.members import Members
from mig.pool.message import (
    ACK,
    ALIVE,
    ASK,
    DEAD,
    NEWS,
    PING,
    STALLED,
    SUSPECT,
    Message,
    Rumor,
)
from mig.pool.pool import Pool
from tests.support.models.pool_world import LAN, everybody_sees, states, world


def suspected(claim: int) -> tuple[Members, float, Rumor]:
    """Node 1 of nine, a time, and what node 3 claims there of node 5."""
    w = world(9)
    m, now = w.nodes[1].members, w.offsets[1] + 60
    r = Rumor(5, m.table.incarnations[5], claim, 3)
    m.rumor(now, r, Actions())
    assert m.table.states[5] == SUSPECT
    return m, now, r


def test_who_only_heard_of_a_suspicion_does_not_judge() -> None:
    """Its refutation may be lost; whoever asked in vain himself tells when the node is dead."""
    m, now, r = suspected(SUSPECT)
    assert m.expired(now + 100, Actions()) == [] and m.table.states[5] == SUSPECT
    m.rumor(now + 100, r._replace(state=DEAD), Actions())
    assert m.table.states[5] == DEAD


def test_who_heard_of_a_suspicion_and_asks_in_vain_gives_it_time_to_answer() -> None:
    m, now, _ = suspected(SUSPECT)
    m.suspect(now + 100, 5, Actions())
    assert m.dying(now + 100, 5) and m.expired(now + 100 + LAN.suspect_s - 0.1, Actions()) == []
    assert m.expired(now + 100 + LAN.suspect_s, Actions()) == [5]


def test_what_was_asked_before_our_own_sleep_says_nothing() -> None:
    m, now, _ = suspected(SUSPECT)
    m.suspect(now, 5, Actions())
    m.shift(600)
    assert not m.dying(now + 60, 5) and m.expired(now + 600, Actions()) == []


def test_one_that_is_cut_off_does_not_judge_by_what_it_heard_long_ago() -> None:
    m, now, _ = suspected(STALLED)
    m.alone(now + 100, Actions())
    assert m.expired(now + 100 + LAN.suspect_s - 0.1, Actions()) == []
    assert sorted(m.expired(now + 100 + LAN.suspect_s, Actions())) == list(range(2, 10))


def test_one_that_was_held_for_dead_himself_is_not_believed_when_he_tells_of_deaths() -> None:
    """After a cut of the network each half holds the other for dead, and says so to whoever hears it first."""
    w = world(9)
    m, now = w.nodes[1].members, w.offsets[1] + 60
    table = m.table
    of_3, of_5 = table.records[3], table.incarnations[5]
    assert of_3 is not None
    m.suspect(now, 3, Actions())
    assert m.rumor(now, Rumor(3, table.incarnations[3], DEAD, 7), Actions()) and table.states[3] == DEAD
    assert not m.rumor(now, Rumor(5, of_5, DEAD, 3), Actions()) and table.states[5] == ALIVE
    m.record(now, dataclasses.replace(of_3, incarnation=of_3.incarnation + 1), Actions())
    assert table.states[3] == ALIVE
    assert not m.rumor(now, Rumor(5, of_5, DEAD, 3), Actions()) and table.states[5] == ALIVE
    # a suspicion that he or his like told us of makes it no likelier; that we asked it in vain does
    assert m.rumor(now, Rumor(8, table.incarnations[8], SUSPECT, 3), Actions()) and table.states[8] == SUSPECT
    assert not m.rumor(now, Rumor(8, table.incarnations[8], DEAD, 3), Actions()) and table.states[8] == SUSPECT
    m.suspect(now, 8, Actions())
    assert m.rumor(now, Rumor(8, table.incarnations[8], DEAD, 3), Actions()) and table.states[8] == DEAD
    for node, by, at in ((5, 3, now + LAN.returned_s), (6, 4, now)):
        m.rumor(at, Rumor(node, table.incarnations[node], DEAD, by), Actions())
        assert table.states[node] == SUSPECT and m.expired(at + LAN.dead_s, Actions()) == [node]


@pytest.mark.parametrize("before", [1.0, 0.0])
def test_a_death_is_believed_when_its_suspicion_has_lasted_as_long_as_it_takes_to_hear_of_those_who_live(before: float) -> None:
    """A short cut: the teller has buried our side, and nobody knows yet that he was cut off."""
    w = world(9)
    m, now = w.nodes[1].members, w.offsets[1] + 60
    table = m.table
    if before:
        m.rumor(now - before, Rumor(5, table.incarnations[5], SUSPECT, 3), Actions())
    death = Rumor(5, table.incarnations[5], DEAD, 3)
    assert not m.rumor(now, death, Actions()) and table.states[5] == SUSPECT
    assert not m.rumor(now + 1, death, Actions()) and table.states[5] == SUSPECT
    assert not m.rumor(now + 1, death._replace(state=SUSPECT, by=4), Actions())  # no word of the same kind makes it shorter
    end = now - before + LAN.suspect_s if before else now + LAN.dead_s
    assert m.expired(end - 0.1, Actions()) == [] and m.due() == end
    assert m.expired(end, Actions()) == [5] and table.states[5] == DEAD
    m.rumor(now, Rumor(6, table.incarnations[6], DEAD, 3), Actions())
    m.signs_of_life(now + 2, [], 6, Actions())
    assert table.states[6] == ALIVE and m.expired(now + 100, Actions()) == []


def told_of_deaths(count: int, nodes: range) -> tuple[World, Pool, float, list[Message]]:
    """One of ``count`` is told that nodes are dead that nobody suspected; what it sends to them."""
    w = world(count)
    w.run(3)
    p, now = w.nodes[1], w.now + w.offsets[1]
    for i in nodes:
        p.table.made[i] -= 1000  # nobody has heard of them for long
    addresses = {p.table.address(i) for i in nodes}
    deaths = [Rumor(i, p.table.incarnations[i], DEAD, 2) for i in nodes]
    out = p.datagram(now, p.table.address(2), Message(NEWS, 2, rumors=deaths))
    return w, p, now, [s.message for s in out.sends if s.to in addresses]


@pytest.mark.parametrize("answer", ["none", "its own", "of its kernel"])
def test_a_node_whose_death_is_only_told_is_asked_before_that_is_believed(answer: str) -> None:
    w, p, now, sent = told_of_deaths(20, range(5, 6))
    assert [m.kind for m in sent] == [PING] and states(w, 1)[5] == "suspect"
    p.members.rumors.add(Rumor(7, p.table.incarnations[7] + 1, ALIVE, 7))
    if answer == "its own":
        p.datagram(now + 0.9, p.table.address(5), Message(ACK, 5, sent[0].number))
        assert states(w, 1)[5] == "alive"
    asked, knocks, at = 1, 0, now
    while (at := p.due()) < now + LAN.probe_s + 0.2:
        out = p.tick(at, p.me)
        again = [s.message for s in out.sends if s.to == p.table.address(5) and s.message.number == sent[0].number]
        asked, sent = asked + len(again), sent + again
        assert not [s for s in out.sends if s.message.kind == ASK and s.message.subject == 5]  # others have had their helpers
        if [k for k in out.knocks if k.node == 5]:
            knocks += 1
            if answer == "of its kernel":
                p.knocked(at, 5, True)
    assert states(w, 1)[5] == {"none": "dead", "its own": "alive", "of its kernel": "suspect"}[answer]
    assert (asked, knocks) == ((1, 0) if answer == "its own" else (LAN.pings, 1))
    assert not any(m.rumors for m in sent)  # it need not refute, and what others have to hear would be lost
    if answer == "its own":  # others tell the same: that it died since then cannot be known yet
        for at, state in ((now + 5.8, "alive"), (now + 6, "suspect")):
            p.datagram(at, p.table.address(3), Message(NEWS, 3, rumors=[Rumor(5, p.table.incarnations[5], DEAD, 3)]))
            assert states(w, 1)[5] == state


@pytest.mark.thorough
def test_of_a_crowd_that_is_said_to_be_dead_few_are_asked_at_once_and_the_others_have_their_time() -> None:
    _, p, now, sent = told_of_deaths(160, range(5, 155))
    assert len(sent) == 10
    for m, i in zip(sent, range(5, 7), strict=False):  # who answers makes room for the next
        out = p.datagram(now, p.table.address(i), Message(ACK, i, m.number))
        assert [s.to for s in out.sends if s.message.kind == PING] == [p.table.address(i + 10)]
    when = {}
    while (at := p.due()) <= now + LAN.dead_s + 0.01:
        p.datagram(at, p.table.address(2), Message(NEWS, 2))  # we are not alone
        when |= {c.node.id: at - now for c in p.tick(at, p.me).changes if c.state == "dead"}
    assert set(range(7, 155)) <= set(when)
    first = [i for i in range(7, 155) if when[i] <= LAN.probe_s + 0.1]
    assert first[:10] == list(range(7, 17)) and len(first) <= 11  # perhaps one whose turn it was anyhow
    unasked = [i for i in range(7, 155) if when[i] == pytest.approx(LAN.dead_s)]
    assert 50 < len(unasked) < 90 and unasked[-1] == 154


@pytest.mark.thorough
def test_those_who_answer_do_not_bring_more_questions_without_end() -> None:
    """After a cut many are said to be dead who live, and their answers tell of more: thousands of questions a second and node."""
    _, p, now, asked = told_of_deaths(300, range(5, 300))
    for answered, m in enumerate(asked):  # it grows
        out = p.datagram(now, p.table.address(5 + answered), Message(ACK, 5 + answered, m.number))
        asked += [s.message for s in out.sends if s.message.kind == PING]
    assert 20 <= len(asked) <= 21
    for tenths in range(1, 11):
        out = p.tick(now + tenths / 10, p.me)
        asked += [s.message for s in out.sends if s.message.kind == PING]
    assert 30 < len(asked) < 90 and len([m for m in asked if m.number]) == len(asked)


@pytest.mark.thorough
def test_whoever_suspects_a_node_goes_on_asking_it() -> None:
    """So that it hears of it, and may answer until the very end."""
    w = world(60)
    w.run(5)
    asked: dict[int, list[Message]] = {}
    apply = w._apply

    def note(i: int, out: Actions) -> None:
        asked.setdefault(i, []).extend(s.message for s in out.sends if s.to[0] == "10.0.0.2" and s.message.kind == PING)
        apply(i, out)

    w._apply = note  # type: ignore[method-assign]
    w.network.side = {2: 1}
    w.run(9)
    most = max(asked.values(), key=len)
    assert len(most) >= 8 and any(r.id == 2 and r.state == SUSPECT for m in most for r in m.rumors)
    w.network.side = {}
    w.run(11)
    assert everybody_sees(w, 2, "alive")
