"""Which interfaces lead to other machines, which of its addresses a node tells, and where others reach it."""

from __future__ import annotations

import random

import pytest
from omdiscd.gossip.addresses import reaches_other_machines
from omdiscd.gossip.advertised_address import LATELY, choose

from mig.model import NodeInfo
from mig.pool.message import DEAD, HELLO, SUSPECT, Message
from mig.pool.pool import Pool
from mig.pool.timing import Timing

ETHERNET = ("up", "broadcast", "running", "multicast")


@pytest.mark.parametrize("name", ["eth0", "enp3s0", "wlp2s0", "bond0", "br0", "br-lan", "vlan7", "tap0"])
def test_cards_lead_to_other_machines(name: str) -> None:
    assert reaches_other_machines(name, ETHERNET)


@pytest.mark.parametrize("name", ["docker0", "br-1f2e3d4c5b6a", "veth12ab34c", "virbr0", "lxdbr0", "podman1", "cni0"])
def test_bridges_of_containers_do_not(name: str) -> None:
    assert not reaches_other_machines(name, ETHERNET)


def test_nor_do_loopback_tunnels_and_loose_cables() -> None:
    assert not reaches_other_machines("lo", ("up", "loopback", "running"))
    assert not reaches_other_machines("wg0", ("up", "pointopoint", "running", "noarp"))
    assert not reaches_other_machines("tun0", ("up", "pointopoint", "running", "noarp", "multicast"))
    assert not reaches_other_machines("eth1", ("up", "broadcast", "multicast"))


def test_the_address_that_is_told_leads_to_somebody() -> None:
    have = {"10.0.2.15", "192.168.56.10"}
    assert choose(100, "10.0.2.15", have, {}) == "10.0.2.15"  # nobody was heard yet
    assert choose(100, "10.0.2.15", have, {"192.168.56.10": 99}) == "192.168.56.10"
    assert choose(100, "10.0.2.15", have, {"192.168.56.10": 99, "10.0.2.15": 98}) == "10.0.2.15"  # no change without need
    assert choose(100 + LATELY, "10.0.2.15", have, {"192.168.56.10": 99 + LATELY, "10.0.2.15": 98}) == "192.168.56.10"
    assert choose(100, "192.168.56.10", {"192.168.56.10"}, {"10.0.2.15": 99}) == "192.168.56.10"  # that one is gone


def node(i: int, addr: str, *, everywhere: bool) -> NodeInfo:
    return NodeInfo(i, f"n{i}", addr, 7230, incarnation=1, boot=f"b{i}", everywhere=everywhere)


def heard(pool: Pool, now: float, other: NodeInfo, source: str) -> str:
    """A hello of ``other`` comes in from ``source``; where it is from then on."""
    pool.datagram(now, (source, 7230), Message(HELLO, sender=other.id, records=[other]), group=True)
    return pool.table.address(other.id)[0]


def test_a_node_that_is_silent_at_the_address_which_it_tells_is_where_it_speaks_from() -> None:
    pool = Pool(node(1, "10.0.0.1", everywhere=True), [], Timing(), random.Random(1), 0.0)
    other = node(2, "10.0.0.2", everywhere=True)
    assert heard(pool, 0, other, "10.1.0.2") == "10.0.0.2"  # it may well be there, too
    for state in (SUSPECT, DEAD):
        pool.table.set_state(2, state)
        assert heard(pool, 5, other, "10.1.0.2") == "10.1.0.2"
        assert {n.addr for n in pool.nodes(5)} == {"10.0.0.1", "10.1.0.2"} == {n.addr for n in pool.records()}
        known = pool.members.known_record(2)
        assert known is None or known.addr == "10.0.0.2"  # others may reach it there
        assert heard(pool, 6, other, "10.0.0.2") == "10.0.0.2"


def test_an_address_that_was_configured_is_the_law() -> None:
    pool = Pool(node(1, "10.0.0.1", everywhere=True), [], Timing(), random.Random(1), 0.0)
    other = node(2, "10.0.0.2", everywhere=False)
    heard(pool, 0, other, "10.0.0.2")
    pool.table.set_state(2, SUSPECT)
    assert heard(pool, 5, other, "10.1.0.2") == "10.0.0.2"
