"""A guest stays under home's firewall rules by user, group and cgroup, and has home's routes by rule."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from mig.errors import MigError
from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.lab.network import TRY
from tests.support.lab.outsider import Outsider
from tests.support.waiting import some

HOME6, OUTSIDER6 = "fd00:49::1", "fd00:49::200"
OPEN, BY_USER, BY_GROUP, FOR_ROOT, SINK = range(7500, 7505)
SERVE = f"""{TRY}
for port in range({OPEN}, {SINK}):
    say_back(port), say_back(port, '::')
s = socket.create_server(('::', {SINK}), family=socket.AF_INET6, dualstack_ipv6=True)
print(flush=True)
while c := s.accept()[0]:
    c.sendall(str(sum(map(len, iter(lambda: c.recv(1 << 20), b'')))).encode())
"""
GIVE = f"""
def give(address):
    with socket.create_connection((address, {SINK}), timeout=60) as s:
        s.sendall(bytes(1 << 20))
        s.shutdown(socket.SHUT_WR)
        return int(s.recv(99))
"""
FIREWALL = f"""
table inet own {{
    counter others {{}}
    chain out {{
        type filter hook output priority 0
        meta skuid 1000 tcp dport {BY_USER} reject
        meta skgid 1000 tcp dport {BY_GROUP} reject with tcp reset
        meta skuid 0 tcp dport {FOR_ROOT} accept
        tcp dport {FOR_ROOT} reject
        meta skuid 1000 accept
        tcp dport {SINK} meta length > 200 counter name others
    }}
}}
"""
IN_CGROUP = """
import ctypes, os, struct, sys
bpf = lambda command, data: ctypes.CDLL(None).syscall(321, command, data, len(data))
code, licence = ctypes.create_string_buffer(struct.pack('=BBhiBBhi', 0xB7, 0, 0, 0, 0x95, 0, 0, 0)), ctypes.create_string_buffer(b'GPL')
drop_all = bpf(5, struct.pack('=IIQQ', 8, 2, ctypes.addressof(code), ctypes.addressof(licence)))
assert bpf(8, struct.pack('=IIII', os.open(sys.argv[1], os.O_RDONLY), drop_all, 0, 0)) == 0
"""
"""Attaches a program that drops all that arrives, as systemd does for IPAddressDeny=any."""


@pytest.fixture
def outsider(lab: Any) -> Iterator[Outsider]:
    """A server outside of the pool, which n1 reaches by IPv6 too."""
    o = Outsider(lab)
    try:
        o.run(["ip", "addr", "add", f"{OUTSIDER6}/64", "dev", "eth0", "nodad"])
        lab.run("n1", f"ip addr add {HOME6}/64 dev eth0 nodad", check=True)
        server = o.start(["python3", "-S", "-c", SERVE])
        assert server.stdout is not None and server.stdout.readline() == "\n"
        yield o
    finally:
        lab.run("n1", f"ip addr del {HOME6}/64 dev eth0; nft delete table inet own")
        o.end()


@pytest.fixture
def guest(lab: Any) -> Iterator[Servant]:
    with servant(lab, 1000) as s:
        s.do(TRY + GIVE)
        yield s


@pytest.fixture
def unit(lab: Any, guest: Servant) -> Iterator[tuple[str, str]]:
    """A cgroup with the guest in it: the mount point of the hierarchy, and its name there."""
    root = lab.run("n1", "findmnt -n -t cgroup2 -o TARGET", check=True).stdout.split()[0]
    lab.run("n1", f"mkdir {root}/unit && echo {guest.pid} > {root}/unit/cgroup.procs", check=True)
    yield root, "unit"
    guest.end()
    lab.wait_for(lambda: lab.run("n1", f"rmdir {root}/unit").returncode == 0, what="the cgroup is empty")


def others(lab: Any) -> int:
    """Packets with data that the firewall did not take for user 1000's."""
    return int(json.loads(lab.run("n1", "nft -j list counter inet own others", check=True).stdout)["nftables"][1]["counter"]["packets"])


@pytest.mark.thorough
def test_rules_by_user_and_group_hold_everywhere(lab: Any, outsider: Outsider, guest: Servant) -> None:
    lab.run("n1", ["nft", FIREWALL], check=True)
    guest.do("early = [socket.socket() for _ in range(3)]")  # a move makes them anew
    for to in ("", "n2", "home"):
        if to:
            migrate(lab, guest.pid, to)
        for address, home in ((outsider.addr, outsider.home), (OUTSIDER6, HOME6)):
            assert guest.ask(f"hear('{address}', {OPEN})") == home
            for port in (BY_USER, BY_GROUP, FOR_ROOT):
                assert guest.ask(f"trying(lambda: hear('{address}', {port}))") == "ConnectionRefusedError", (to, address, port)
            assert guest.ask(f"give('{address}')") == 1 << 20
        assert guest.ask(f"trying(lambda: early.pop().connect(('{outsider.addr}', {FOR_ROOT})))") == "ConnectionRefusedError", to
    assert others(lab) == 0


@pytest.mark.thorough
def test_a_rule_that_comes_later_holds_for_large_segments(lab: Any, outsider: Outsider, guest: Servant) -> None:
    migrate(lab, guest.pid, "n2")
    assert guest.ask(f"give('{outsider.addr}')") == 1 << 20
    lab.run("n1", ["nft", FIREWALL], check=True)

    def all_are_its() -> bool:
        before = others(lab)
        assert guest.ask(f"give('{outsider.addr}')") == 1 << 20
        return others(lab) == before

    lab.wait_for(all_are_its, what="all packets have the guest's user")


def forbid(lab: Any, unit: tuple[str, str], port: int) -> None:
    """nft looks for the cgroup in /sys/fs/cgroup, and counts levels from the root of the machine."""
    path = "/".join(unit).removeprefix("/sys/fs/cgroup/")
    rules = "; ".join(f'socket cgroupv2 level {level} "{path}" tcp dport {port} reject' for level in range(1, 9))
    lab.run("n1", ["nft", f"table inet own {{ chain unit {{ type filter hook output priority 0; {rules}; }}; }}"], check=True)


@pytest.mark.thorough
@pytest.mark.parametrize("options", ["-A 5", "-A 5 -N n2"])
def test_they_hold_for_a_job_with_checkpoints(lab: Any, outsider: Outsider, unit: tuple[str, str], options: str) -> None:
    lab.run("n1", ["nft", FIREWALL], check=True)
    forbid(lab, unit, SINK)
    ports = (OPEN, BY_USER, BY_GROUP, FOR_ROOT, SINK)
    job = f"{TRY}\nprint(*(trying(lambda: hear('{outsider.addr}', port)) for port in {ports}))"
    start = f'echo $$ > {"/".join(unit)}/cgroup.procs; exec setpriv --reuid 1000 --regid 1000 --clear-groups mosrun {options} "$@"'
    said = lab.run("n1", ["sh", "-c", start, "sh", "python3", "-S", "-c", job], check=True).stdout
    assert said.split() == [outsider.home, *["ConnectionRefusedError"] * 4]


@pytest.mark.thorough
def test_a_rule_by_cgroup_holds(lab: Any, outsider: Outsider, guest: Servant, unit: tuple[str, str]) -> None:
    forbid(lab, unit, BY_USER)
    for to in ("", "n2"):
        if to:
            migrate(lab, guest.pid, to)
        assert guest.ask(f"hear('{outsider.addr}', {OPEN})") == outsider.home
        assert guest.ask(f"trying(lambda: hear('{outsider.addr}', {BY_USER}))") == "ConnectionRefusedError", to


def test_a_process_whose_cgroup_filters_its_sockets_stays(lab: Any, guest: Servant, unit: tuple[str, str]) -> None:
    lab.run("n1", ["python3", "-S", "-c", IN_CGROUP, "/".join(unit)], check=True)
    with pytest.raises(MigError) as e:
        lab.ask("n1", "migrate", wait=120, pid=guest.pid, to="n2", mode="auto")
    assert "IPAddressDeny" in str(e.value.reasons)


@pytest.mark.thorough
def test_it_does_not_escape_to_the_network_of_a_host(lab: Any, outsider: Outsider, guest: Servant) -> None:
    lab.run("n1", ["nft", FIREWALL], check=True)
    tun = lab.path("n2", "/dev/net/tun")
    away = tun.rename(tun.with_name("away"))
    try:
        with pytest.raises(MigError) as e:
            lab.ask("n1", "migrate", wait=120, pid=guest.pid, to="n2", mode="auto")
    finally:
        away.rename(tun)
    assert "rules by user" in str(e.value.reasons)


@pytest.mark.parametrize(("selector", "later"), some([("from all", False), ("uidrange 1000-1000", True)], ("uidrange 1000-1000", True)))
def test_it_has_the_routes_of_a_vpn(lab: Any, outsider: Outsider, guest: Servant, selector: str, later: bool) -> None:
    """In a table of their own, as Tailscale and wg-quick have them."""
    card = "ip link add vpn0 type vxlan id 7 remote {} dstport 4789 dev eth0; ip addr add {}/32 dev vpn0; ip link set vpn0 up"
    outsider.run(["sh", "-ec", f"{card.format(outsider.home, '100.64.0.3')}; ip route add 100.64.0.1 dev vpn0"])
    if later:
        migrate(lab, guest.pid, "n2")
    try:
        routes = f"ip route add 100.64.0.0/10 dev vpn0 table 52; ip route add unreachable 100.64.0.0/31 table 52; ip rule add {selector}"
        lab.run("n1", f"set -e; {card.format(outsider.addr, '100.64.0.1')}; {routes} pref 5270 lookup 52", check=True)
        if not later:
            migrate(lab, guest.pid, "n2")
        guest.do("def source(to):\n with socket.socket(2, 2) as s: return s.connect((to, 9)) or s.getsockname()[0]")
        lab.wait_for(lambda: guest.ask("trying(lambda: source('100.64.0.3'))") == "100.64.0.1", what="it has the route")
        assert guest.ask(f"hear('100.64.0.3', {OPEN}), give('100.64.0.3')") == ("100.64.0.1", 1 << 20)
        assert guest.ask("trying(lambda: source('100.64.0.0'))") == "OSError"
    finally:
        lab.run("n1", "ip rule del pref 5270; ip route flush table 52; ip link del vpn0")
    lab.wait_for(lambda: guest.ask("trying(lambda: source('100.64.0.3'))") != "100.64.0.1", what="the route is gone")
