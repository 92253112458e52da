"""Machines as they are: cards that others do not share, IPv6 beside IPv4, bridges of containers; nothing is configured."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from omtools.client import Client

from tests.support.kernel.net_lab import Machine, cable, laboratory
from tests.support.waiting import until


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Callable[[str], Machine]]:
    with laboratory(tmp_path) as make:
        yield make


def doctor(m: Machine) -> dict[str, dict[str, Any]]:
    """What omdiscd there finds wrong, by name."""
    with Client(m.run / "mig" / "control.sock") as c:
        return {c["name"]: c for c in c.call("doctor")["checks"] if not c["ok"]}


def see(*all_of_them: Machine) -> None:
    """All of them see each other alive."""
    names = {m.name: "alive" for m in all_of_them}
    until(lambda: all(m.sees(**names) for m in all_of_them))


@pytest.mark.parametrize(("own", "shared"), [("e0", "e1"), pytest.param("e1", "e0", marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_two_find_each_other_on_the_card_that_they_share(machines: Callable[[str], Machine], own: str, shared: str) -> None:
    """Each has its default route, and one and the same address, on a card that leads to a network of its own, as virtual machines have."""
    a, b, outside = machines("a"), machines("b"), machines("outside")
    for i, m in enumerate((a, b), 1):
        for card in sorted((own, shared)):
            if card == own:
                cable(m, own, outside, f"nat{i}")
            elif m is b:
                cable(a, shared, b, shared)
        m.ip("address", "add", "10.0.2.15/24", "dev", own)
        m.ip("route", "add", "default", "via", "10.0.2.2")
    for i, m in enumerate((a, b), 1):
        m.ip("address", "add", f"192.168.56.1{i}/24", "dev", shared)
        m.start()
    see(a, b)
    until(lambda: a.row("b")["addr"] == "192.168.56.12" and b.row("a")["addr"] == "192.168.56.11")
    # what each tells others, who may hear of it from others
    until(lambda: a.row("a")["addr"] == "192.168.56.11" and b.row("b")["addr"] == a.row("b")["addr"] == "192.168.56.12")
    assert not {"network", "id"} & set(doctor(a))


@pytest.mark.long
def test_who_has_only_ipv6_meets_who_has_both(machines: Callable[[str], Machine]) -> None:
    a, b, c = machines("a"), machines("b"), machines("c")
    cable(a, "e0", b, "e0")
    cable(b, "e1", c, "e0")
    a.ip("address", "add", "10.99.1.1/24", "dev", "e0")
    b.ip("address", "add", "10.99.1.2/24", "dev", "e0")
    b.ip("address", "add", "fd00:77::2/64", "dev", "e1", "nodad")
    c.ip("address", "add", "fd00:77::3/64", "dev", "e0", "nodad")
    for m in (a, b, c):
        m.start()
    until(lambda: a.rows().get("b", {}).get("state") == "alive" == c.rows().get("b", {}).get("state"))
    # two networks without a way between them: each reaches the one in the middle at another address
    until(lambda: (a.row("b")["addr"], c.row("b")["addr"]) == ("10.99.1.2", "fd00:77::2"))
    until(lambda: b.sees(a="alive", b="alive", c="alive"))


@pytest.mark.thorough
def test_nothing_is_said_to_containers(machines: Callable[[str], Machine]) -> None:
    a, b = machines("a"), machines("b")
    for bridge in ("docker0", "br-0123456789ab", "virbr0"):
        a.ip("link", "add", bridge, "type", "bridge")
        a.ip("address", "add", f"172.{len(bridge)}.0.1/16", "dev", bridge)
        a.ip("link", "set", bridge, "up")
    cable(a, "e0", b, "e0")
    a.ip("address", "add", "10.99.1.1/24", "dev", "e0")
    b.ip("address", "add", "10.99.1.2/24", "dev", "e0")
    for m in (a, b):
        m.start()
    see(a, b)
    assert "hellos on e0," in a.log.read_text()
    assert a.row("a")["addr"] == "10.99.1.1"


@pytest.mark.thorough
def test_a_card_that_is_plugged_in_later_is_used(machines: Callable[[str], Machine]) -> None:
    a, b = machines("a"), machines("b")
    b.ip("link", "add", "own", "type", "veth", "peer", "name", "nobody")
    b.ip("link", "set", "nobody", "up")
    b.ip("address", "add", "10.99.7.1/24", "dev", "own")
    b.ip("link", "set", "own", "up")
    b.start()
    until(b.rows)
    cable(a, "e0", b, "e0")
    a.ip("address", "add", "10.99.1.1/24", "dev", "e0")
    b.ip("address", "add", "10.99.1.2/24", "dev", "e0")
    a.start()
    see(a, b)
    b.ip("address", "flush", "dev", "e0", "scope", "global")
    b.ip("address", "add", "10.99.1.9/24", "dev", "e0")
    until(lambda: a.rows().get("b", {}).get("addr") == "10.99.1.9" and a.sees(a="alive", b="alive"))


@pytest.mark.thorough
def test_the_doctor_names_who_is_heard_and_does_not_hear(machines: Callable[[str], Machine]) -> None:
    """What a sends to b goes to a card that is not there: only hellos to all arrive."""
    a, b = machines("a"), machines("b")
    cable(a, "e0", b, "e0")
    a.ip("address", "add", "10.99.1.1/24", "dev", "e0")
    b.ip("address", "add", "10.99.1.2/24", "dev", "e0")
    a.ip("neighbour", "replace", "10.99.1.2", "lladdr", "02:00:00:00:00:99", "dev", "e0", "nud", "permanent")
    for m in (a, b):
        m.start()
    until(lambda: "b" in a.rows() and "a" in b.rows())
    until(lambda: doctor(a).get("network", {}).get("text") == "b (10.99.1.2) is heard here, but does not hear this node")
    assert "UDP" in doctor(a)["network"]["remedy"] and "10.99.1.1" in doctor(a)["network"]["remedy"]


@pytest.mark.thorough
def test_the_doctor_names_the_pool_beside(machines: Callable[[str], Machine], tmp_path: Path) -> None:
    a, b = machines("a"), machines("b")
    cable(a, "e0", b, "e0")
    a.ip("address", "add", "10.99.1.1/24", "dev", "e0")
    b.ip("address", "add", "10.99.1.2/24", "dev", "e0")
    a.start()
    until(a.rows)
    (tmp_path / "key").write_bytes(bytes(range(32)))
    b.start()
    until(lambda: "10.99.1.2" in doctor(a).get("datagrams", {}).get("text", ""))
    assert "another pool, whose key is not ours" in doctor(a)["datagrams"]["text"] and "key install" in doctor(a)["datagrams"]["remedy"]


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
@pytest.mark.thorough
def test_who_has_the_port_is_named(machines: Callable[[str], Machine], kind: socket.SocketKind) -> None:
    a = machines("a")
    a.ip("link", "add", "own", "type", "veth", "peer", "name", "nobody")
    a.ip("link", "set", "nobody", "up")
    a.ip("address", "add", "10.99.7.1/24", "dev", "own")
    a.ip("link", "set", "own", "up")
    listens = "s.listen()" if kind == socket.SOCK_STREAM else "0"
    code = f"import socket; s = socket.socket(type={int(kind)}); s.bind(('', 7230)); {listens}; print(flush=True); input()"
    with subprocess.Popen([*a.enter, "python3", "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout and other.stdout.readline()
        a.start()
        assert a.daemon and a.daemon.wait() == 4
        a.daemon = None
        with contextlib.suppress(BrokenPipeError):
            other.communicate(b"\n")
    assert f"cannot listen on port 7230: python3 (process {other.pid}) has it" in a.log.read_text()


@pytest.mark.thorough
def test_the_doctor_of_the_machine_is_no_stranger_and_names_who_has_the_port(machines: Callable[[str], Machine]) -> None:
    """``mosctl doctor`` as it is typed, while omdiscd runs and when another program has its port."""
    a = machines("a")
    a.ip("link", "add", "own", "type", "veth", "peer", "name", "nobody")
    a.ip("link", "set", "nobody", "up")
    a.ip("address", "add", "10.99.7.1/24", "dev", "own")
    a.ip("link", "set", "own", "up")
    a.start()
    until(a.rows)

    def typed() -> str:
        return mosctl(a, "doctor").stdout

    assert "port: " not in typed() and "WARNING" not in a.log.read_text()
    a.stop()
    code = "import socket; s = socket.create_server(('', 7230)); print(flush=True); input()"
    with subprocess.Popen([*a.enter, "python3", "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout and other.stdout.readline()
        assert f"FAIL port: python3 (process {other.pid}) has port 7230" in typed()
        other.communicate(b"\n")


@pytest.mark.thorough
def test_an_invitation_tells_all_addresses_of_the_machine(machines: Callable[[str], Machine]) -> None:
    """``mosctl invite`` where there is a second card."""
    a = machines("a")
    for card in ("one", "two"):
        a.ip("link", "add", card, "type", "veth", "peer", "name", f"{card}-end")
        a.ip("link", "set", f"{card}-end", "up")
        a.ip("link", "set", card, "up")
    a.ip("address", "add", "10.99.7.1/24", "dev", "one")
    a.ip("address", "add", "10.99.8.1/24", "dev", "two")
    a.start()
    until(a.rows)
    invited = mosctl(a, "invite")
    (first,) = re.findall(r"join ([\d.]+):7230 ", invited.stdout)
    (other,) = {"10.99.7.1", "10.99.8.1"} - {first}
    assert f"where {first} cannot be reached, this machine is {other}, too" in invited.stderr


def mosctl(on: Machine, *words: str) -> subprocess.CompletedProcess[str]:
    """What root types there."""
    env = {**os.environ, "MIG_RUN": str(on.run / "mig"), "MIG_KEY": str(on.run.parent / "key"), "MIG_CONFIG": str(on.run / "omdiscd.toml")}
    return subprocess.run([*on.enter, str(Path(sys.prefix) / "bin" / "mosctl"), *words], env=env, capture_output=True, text=True)
