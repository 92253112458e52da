"""What the nodes of a pool tell each other: the messages, as datagrams."""

from __future__ import annotations

import dataclasses
import math

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mig.model import NodeInfo
from mig.pool import wire
from mig.pool.message import (
    ACCEPTING,
    HELLO,
    NEWS,
    Digest,
    Load,
    Message,
    Rumor,
    Sample,
)
from mig.pool.table import load_of
from tests.support.models.pool_world import seen, states, world

# -- the wire ---------------------------------------------------------------------------------------------------------------------

RECORDED = bytes.fromhex(
    "8aa17602a17401a17501a1729409cf0000019ab697e8010207a17a0ea16cc40e0700d20404003e007803000118ffa16d91dc001107a26e37a831302e"
    "302e302e37cd1c3ecf0000019ab697e800b030313233343536373839616263646566cb3ff4000000000000cb4010000000000000cf00000002000000"
    "00a0a5302e322e30a0a7362e31322e3438b0342e322e31206c617a795f7061676573b87838365f36342d3031323334353637383961622d3236393600"
    "a5616c697665a177910ba164930100c404efbeaddea16607"
)
"""A datagram of the first release of version 2, below its seal: a hello with record and load, a rumour, a want and a digest."""

IDS = st.integers(1, 65535)
BYTES = st.integers(0, 255)
LOADS = st.builds(Load, st.floats(0, 60000, width=16), st.integers(0, 1 << 50), st.integers(0, 65535), st.integers(0, 7), BYTES, BYTES)
SAMPLES = st.builds(Sample, IDS, st.integers(0, 65535), LOADS)
SUMS = st.lists(st.integers(0, (1 << 32) - 1), max_size=61)
MESSAGES = st.builds(
    Message, st.integers(1, 7), IDS, st.integers(0, 1 << 24), st.integers(0, 65535), st.booleans(),
    st.lists(st.builds(Rumor, IDS, st.integers(0, 1 << 45), st.integers(0, 4), IDS), max_size=8),
    st.lists(st.tuples(BYTES, st.lists(SAMPLES, min_size=1, max_size=9)), max_size=9), st.just([]), st.lists(IDS, max_size=32),
    st.none() | st.builds(lambda s: Digest(64, 3, tuple(s)), SUMS),
)  # fmt: skip


def flat(m: Message) -> list[tuple[int, Sample]]:
    return [(age, s) for age, samples in m.loads for s in samples]


def through(m: Message) -> Message:
    return wire.decode({**msgpack.unpackb(msgpack.packb(wire.encode(m))), "f": m.sender})


@given(MESSAGES)
@settings(deadline=None, max_examples=60)
def test_what_is_sent_arrives_and_is_as_long_as_foretold(m: Message) -> None:
    got = through(m)
    assert len(msgpack.packb(wire.encode(m))) <= wire.size(m)
    sent, arrived = (flat(x) for x in (m, got))
    for (_, a), (_, b) in zip(sent, arrived, strict=True):
        assert b.load.mem_free == pytest.approx(a.load.mem_free, rel=0.001, abs=1)
    assert [(a, s._replace(load=s.load._replace(mem_free=0))) for a, s in sent] == [
        (a, s._replace(load=s.load._replace(mem_free=0))) for a, s in arrived
    ]
    m.loads = got.loads = []
    assert got == m


def test_a_recorded_datagram_of_the_first_release_is_understood() -> None:
    m = wire.decode(msgpack.unpackb(RECORDED))
    (r,) = m.records
    assert (r.id, r.name, r.addr, r.boot, r.speed, r.mem_total, r.cpu) == (
        7, "n7", "10.0.0.7", "0123456789abcdef", 1.25, 8 << 30, "x86_64-0123456789ab-2696",
    )  # fmt: skip
    assert (m.kind, m.sender, m.urgent, m.wants, m.digest) == (HELLO, 7, True, [11], Digest(1, 0, (0xDEADBEEF,)))
    assert m.rumors == [Rumor(9, 1_764_000_000_001, 2, 7)]
    assert m.loads == [(4, [Sample(7, 1234, Load(1.5, 1 << 30, 3, 1, 24, 255))])]
    w = world(2)
    w.run(1)
    w.nodes[1].datagram(w.now + w.offsets[1], ("10.0.0.7", 7230), m)
    n = seen(w, 1, 7)
    assert (n.load, n.guests, n.accepting, n.psi_cpu) == (1.5, 3, True, 12.0)


def test_a_record_arrives() -> None:
    r = NodeInfo(7, "nödé7", "fe80::1", 7230, incarnation=1 << 41, boot="b", speed=1.5, cpus=0.25, mem_total=1 << 40, why_not="x", cpu="c")
    m = Message(NEWS, sender=3, records=[r])
    assert through(m).records == [r]
    assert len(msgpack.packb(wire.encode(m))) <= wire.size(m)


def test_what_a_newer_node_adds_is_ignored() -> None:
    r = NodeInfo(7, "n7", "10.0.0.7", 7230, incarnation=9)
    body = wire.encode(Message(HELLO, records=[r], loads=[(2, [Sample(7, 1, Load(1.5))])], rumors=[Rumor(7, 9, 0, 7)]))
    body |= {"v": 9, "future": {"a": [1]}, "f": 7}
    body["m"][0] += ["a new field", 17]
    body["z"], body["l"] = body["z"] + 3, body["l"] + b"new"
    body["r"] += [7, 9, 77, 7]
    body["t"] = 99
    m = wire.decode(body)
    assert (m.kind, m.records, m.loads, m.rumors) == (99, [r], [(2, [Sample(7, 1, Load(1.5))])], [Rumor(7, 9, 0, 7)])
    w = world(2)
    w.run(1)
    w.nodes[1].datagram(w.now + w.offsets[1], ("10.0.0.7", 7230), m)
    assert states(w, 1)[7] == "alive"


def test_an_older_record_has_defaults() -> None:
    body = wire.encode(Message(NEWS, records=[NodeInfo(7, "n7", "10.0.0.7", 7230, incarnation=9, boot="b", cpus=4.0)])) | {"f": 7}
    body["m"][0] = body["m"][0][:7]
    assert wire.decode(body).records == [NodeInfo(7, "n7", "10.0.0.7", 7230, incarnation=9, boot="b")]


@pytest.mark.parametrize(
    "body",
    [
        {"v": None}, {"v": 1}, {"f": None}, {"f": 0}, {"f": 70000}, {"v": "2"}, {"r": [1, 2]}, {"r": [0, 1, 1, 1]}, {"r": 5},
        {"l": b"123", "z": 3}, {"l": "x" * 13, "z": 13}, {"l": bytes(13), "z": 13}, {"m": [[]]}, {"m": [5]}, {"m": [["x"] * 9]},
        {"m": [[1, "n", "a", 1, 1, "b", math.nan]]}, {"w": ["x"]}, {"w": {"a": 1}}, {"d": [0, 0, b""]}, {"d": [1, 0, bytes(8)]},
        {"d": [1, 0, b"123"]}, {"n": -1},
    ],
)  # fmt: skip
def test_nonsense_is_refused(body: dict[str, object]) -> None:
    with pytest.raises(ValueError):
        wire.decode({"v": 2, "f": 1, **body})


@pytest.mark.parametrize(("unused", "total"), [(-1, 100 << 20), (0, 1 << 34), (5 << 30, 1 << 34), (1 << 34, 1 << 34), (1, 0)])
def test_unused_memory_is_told_to_a_thirtieth_beside_the_other_flags(unused: int, total: int) -> None:
    w = world(2)
    me = dataclasses.replace(w.nodes[1].me, mem_total=total, mem_unused=unused, accepting=False, pool="leaving")
    w.nodes[1].me = w.nodes[2].members.table.records[1] = me
    load = load_of(me)
    (sample,) = through(Message(NEWS, sender=1, loads=[(0, [Sample(1, 1, load)])])).loads[0][1]
    w.nodes[2].members.table.samples[1] = sample
    n = seen(w, 2, 1)
    assert (n.accepting, n.pool) == (False, "leaving")
    assert n.mem_unused == -1 if unused < 0 or not total else abs(n.mem_unused - unused) <= total / 60 + 1


def test_accepting_is_the_first_flag() -> None:
    assert Load().flags == ACCEPTING == 1
