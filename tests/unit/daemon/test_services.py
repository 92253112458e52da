"""Service addresses: their configuration, their adverts and the shares."""

from __future__ import annotations

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from omdiscd.services import plan
from omdiscd.services.plan import Advert, Member

from mig import config, service_config
from mig.errors import BadInput
from mig.model import NodeInfo
from mig.pool import wire
from mig.service_config import Port

HTTP = Port("tcp", 80)


def member(i, *, listens=True, **more):
    return Member(NodeInfo(i, f"n{i}", "", **more), Advert(f"02:00:00:00:00:{i:02x}", False, frozenset([HTTP] * listens)))


def shares(*members):
    return {m.node.name: slots for m, slots in plan.shares(HTTP, members)}


def test_tables_of_several_files_add_up_and_are_printed_as_toml(tmp_path):
    (main := tmp_path / "omdiscd.toml").write_text('[service.web]\naddress = "192.0.2.1"\nports = [80, "53/udp"]\n')
    (tmp_path / "omdiscd.toml.d").mkdir()
    (tmp_path / "omdiscd.toml.d/dns.toml").write_text('[service.dns]\naddress = "2001:DB8::0:1"\nports = ["53"]\nvrid = 7\n')
    loaded = config.load(main)
    assert [(s.name, s.address, s.ports) for s in loaded.service] == [
        ("web", "192.0.2.1", (HTTP, Port("udp", 53))), ("dns", "2001:db8::1", (Port("tcp", 53),)),
    ]  # fmt: skip
    assert config.Config.from_map(tomllib.loads(loaded.describe())) == loaded


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"address": "192.0.2.1/24"}, "without a prefix length"),
        ({"address": 5}, "must be an IP address"),
        ({"address": "127.0.0.1"}, "cannot be a service address"),
        ({"address": "192.0.2.2"}, "both have the address"),
        ({"ports": []}, "ports must be a list"),
        ({"ports": [True]}, "a port must be"),
        ({"ports": [7230]}, "omdiscd itself uses"),
        ({"ports": list(range(1, 16))}, "at most 4 services with 15 ports"),
        ({"interface": 'eth0" accept'}, "name of a network interface"),
        ({"vrid": 9}, "both have the VRRP router ID 9"),
        ({"port": 80}, "unknown key 'port'"),
    ],
)
def test_a_mistake_is_named(change, said):
    tables = {"other": {"address": "192.0.2.2", "ports": [80], "vrid": 9}, "web": {"address": "192.0.2.1", "ports": [80], **change}}
    with pytest.raises(BadInput) as e:
        config.Config.from_map({"service": tables})
    assert said in e.value.reasons[0]


def test_the_largest_advert_fits_into_gossip():
    ports = [Port("udp", 65535 - i) for i in range(service_config.MAX_PORTS)]
    count = service_config.MAX_SERVICES
    adverts = {key: Advert("02:00:00:00:00:ff", key == 1, frozenset(ports[key::count])) for key in range(count)}
    node = NodeInfo(1, "n1", "192.0.2.1", 7230, serves=plan.encode(adverts))
    assert plan.decode(wire._record(wire._pack_record(node)).serves) == adverts


@given(st.text("ABC/+=z9\0é", max_size=40))
def test_any_advert_is_read_without_an_error(text):
    assert all(isinstance(advert, Advert) for advert in plan.decode(text).values())


def test_shares_follow_the_price():
    found = shares(member(1), member(2, load=3.0), member(3, speed=2.0), member(4, listens=False))
    assert sum(found.values()) == plan.SLOTS and found["n3"] > found["n1"] > 5 * found["n2"] > 0 and "n4" not in found


def test_drained_and_suspect_nodes_serve_only_if_no_other_does():
    drained, suspect = member(1, accepting=False), member(2, state="suspect")
    assert [list(shares(*m)) for m in ((drained, suspect, member(3)), (drained, suspect), (suspect,), ())] == [["n3"], ["n1"], ["n2"], []]
    assert plan.may_be_front(drained.node, [drained, suspect]) and not plan.may_be_front(drained.node, [drained, member(3)])


def test_each_member_is_the_predecessor_of_one_other():
    ring = [member(i) for i in (2, 5, 9)]
    assert [plan.predecessor(m.node.id, ring).node.id for m in ring] == [9, 2, 5]
    assert plan.predecessor(2, ring[:1]) is None
