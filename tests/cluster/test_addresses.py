"""A node gets another address (DHCP, another network) while a guest is away: neither its host's nor its home's is its end."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable

import pytest

from mig import paths
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Faults
from tests.support.lab.helpers import Servant, migrate, servant, where

OwnLab = Callable[..., LabUnderTest]


def readdress(lab: LabUnderTest, node: str, last: int) -> str:
    """The node's address ends with ``last`` from now on; the old one is gone."""
    old = address(lab, node)
    new = f"{old.rpartition('.')[0]}.{last}"
    lab.run(node, f"ip addr flush dev eth0; ip addr add {new}/24 brd + dev eth0; ip route add 224.0.0.0/4 dev eth0", check=True)
    return new


def is_seen(lab: LabUnderTest, node: str, addr: str, by: str = "n3") -> None:
    """The node ``by`` knows where ``node`` is now."""
    lab.wait_for(lambda: seen(lab, node, by) == addr, f"{by} sees {node} at {addr}")
    assert by == node or f'"{addr}"' in lab.path(by, f"{paths.TRUST}/addresses.json").read_text(), "its helpers know it too"


def let_addresses_change(lab: LabUnderTest) -> None:
    """As on machines whose address is not in their configuration."""
    for node in ("n1", "n2"):
        lab.run(node, "sed -i /^addr/d /etc/mig/omdiscd.toml", check=True)
        lab.restart_daemon(node)


def address(lab: LabUnderTest, node: str) -> str:
    links = json.loads(lab.run(node, ["ip", "-j", "-4", "addr", "show", "dev", "eth0"], check=True).stdout)
    return str(links[0]["addr_info"][0]["local"])


def seen(lab: LabUnderTest, node: str, by: str) -> str:
    """Its address as ``by`` knows it, or "" if ``by`` does not take it for alive."""
    nodes = lab.ask(by, "status")["nodes"]
    return next((str(n["addr"]) for n in nodes if n["name"] == node and n["state"] == "alive"), "")


def is_whole(guest: Servant, word: str) -> None:
    """Its pipes, its files and its locks lead home."""
    guest.do(f"f.write('{word}\\n')")
    assert guest.ask("open('/tmp/readdressed').read()").split()[-1] == word
    assert guest.ask("subprocess.call(['flock', '-n', '/tmp/readdressed', 'true'])") == 1


@pytest.mark.long
def test_a_guest_goes_on_when_its_host_and_its_home_get_another_address(own_lab: OwnLab) -> None:
    lab = own_lab()
    let_addresses_change(lab)
    with servant(lab) as guest:
        guest.do("import fcntl, subprocess; f = open('/tmp/readdressed', 'w', buffering=1); fcntl.flock(f, fcntl.LOCK_EX)")
        guest.move("n2")
        is_whole(guest, "away")
        for i, node in enumerate(("n2", "n1", "n2")):
            is_seen(lab, node, readdress(lab, node, 77 + i))
            is_whole(guest, f"{node}-moved")
            assert where(lab, guest.pid) == "n2"
        guest.move("n3")
        is_whole(guest, "onward")
        guest.move("home")
        is_whole(guest, "home")
        assert guest.end() == 0
    text = lab.path("n1", "/tmp/readdressed").read_text()
    assert text.split() == ["away", "n2-moved", "n1-moved", "n2-moved", "onward", "home"]


@pytest.mark.long
def test_a_guest_moves_on_as_soon_as_its_host_has_another_address(own_lab: OwnLab) -> None:
    """Its connections have resumed before omdiscd restarts, so its keeper has not polled the new address yet."""
    lab = own_lab()
    let_addresses_change(lab)
    with servant(lab) as guest:
        guest.move("n2")
        lab.signal("n2", daemon := lab.daemon_pid("n2"), signal.SIGSTOP)
        new = readdress(lab, "n2", 77)
        assert guest.ask("1") == 1
        lab.signal("n2", daemon, signal.SIGCONT)
        is_seen(lab, "n2", new, by="n1")
        migrate(lab, guest.pid, "n3", mode="post-copy")
        assert guest.end() == 0


@pytest.mark.long
def test_memory_that_is_on_its_way_arrives_from_another_address(own_lab: OwnLab) -> None:
    """From home's and from a host's: the address changes when half of it has come."""
    lab = own_lab("--link", "100mbit")
    faults = Faults(lab)
    let_addresses_change(lab)
    with servant(lab) as guest:
        guest.do("import hashlib, random; data = random.randbytes(48 << 20); digest = hashlib.sha1(data).digest()")
        for i, (source, to) in enumerate((("n1", "n2"), ("n2", "n3"))):
            faults.set(source, "mid_postcopy", "hang")
            migrate(lab, guest.pid, to, mode="post-copy")
            faults.wait(source, "mid_postcopy")
            guest.begin("hashlib.sha1(data).digest() == digest")
            new = readdress(lab, source, 80 + i)
            time.sleep(1)
            assert not guest.answered()  # it waits for memory
            faults.clear(source, "mid_postcopy")
            assert guest.answer()
            is_seen(lab, source, new)
        assert guest.end() == 0


@pytest.mark.long
def test_moves_between_machines_that_nobody_configured(own_lab: OwnLab) -> None:
    """Each has its default route, and the address that all have, on a card of its own; the card that they share is the second."""
    lab = own_lab()
    nodes = [n.name for n in lab.lab.nodes]
    for node in nodes:
        card = "ip link add nat0 type veth peer name nowhere; ip link set nowhere up; ip link set nat0 up"
        lab.run(node, f"{card}; ip addr add 10.0.2.15/24 dev nat0; ip route add default via 10.0.2.2", check=True)
        lab.run(node, "sed -i -E '/^(addr|interfaces|seeds)/d' /etc/mig/omdiscd.toml", check=True)
    for node in nodes:
        lab.restart_daemon(node)
    for node in nodes:  # for its first second, each advertises the address of its default route
        for by in (node, *nodes):
            is_seen(lab, node, address(lab, node), by)
    with servant(lab) as guest:
        guest.do("import fcntl, random, subprocess; f = open('/tmp/readdressed', 'w', buffering=1); fcntl.flock(f, fcntl.LOCK_EX)")
        guest.do("import hashlib; data = random.randbytes(8 << 20); digest = hashlib.sha1(data).digest()")
        for i, to in enumerate(("n2", "n3", "n2", "home")):
            migrate(lab, guest.pid, to, mode=("post-copy", "pre-copy")[i % 2])
            is_whole(guest, to)
            assert guest.ask("hashlib.sha1(data).digest() == digest") is True
        assert guest.end() == 0
