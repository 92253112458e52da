"""A cell's network namespace shows the interfaces, MAC addresses and routes of the namespace that it reproduces."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from mig.kernel import netlink
from mig.messages.migration import HomesNetwork
from mig.network import addresses, cell

HOME = """
ip link set lo up
ip link add wan index 9 type veth peer name lan index 7; ip link set lan up; ip link set wan up
ip addr add 198.51.100.1/25 dev lan; ip addr add 192.0.2.1/24 brd + dev wan; ip addr add 2001:db8::1/64 dev wan nodad
ip route add default via 192.0.2.254 proto dhcp src 192.0.2.1 metric 100; ip route add default via fe80::1 dev wan
ip route add 203.0.113.0/24 via 10.0.0.1 dev wan onlink
"""
ROUTES = "ip route show dev wan; ip -6 route show dev wan; ip -o addr show scope global | awk '{print $4}' | sort"
MACS = f"""
for name in lan wan; do ip link show $name | grep -oE '^[0-9]+|ether [^ ]+'; done
{sys.executable} -Sc 'import uuid; print(uuid.getnode())'
"""


def run(script: str, namespace: cell.Namespace | None = None) -> str:
    with netlink.entered(namespace.fd) if namespace else contextlib.nullcontext():
        return subprocess.check_output(["sh", "-ec", script], text=True).replace(" linkdown", "")


def describe() -> HomesNetwork:
    return dataclasses.replace(addresses.of_home(1000), ports=(20000, 20100))


@contextlib.contextmanager
def cell_for(network: HomesNetwork) -> Iterator[cell.Namespace]:
    with contextlib.closing(cell.Namespace(network)) as made, open(made.device, "rb", 0):
        yield made


@pytest.fixture(autouse=True)
def home() -> Iterator[None]:
    with netlink.entered():
        run(HOME)
        yield


@pytest.mark.parametrize("vpn", ["", "ip tuntap add vpn mode tun; ip link set vpn up; ip route add default dev vpn"])
def test_each_interface_has_its_index_and_mac_address(vpn: str) -> None:
    run(vpn)
    with cell_for(describe()) as made:
        assert run(MACS, made) == run(MACS)


def test_an_index_or_name_that_a_new_namespace_has_already_is_no_obstacle() -> None:
    taken = [(1, "wan", "020000000001"), (5, "lo", "")]  # as sit0 and its index are on a host with that module
    with cell_for(dataclasses.replace(describe(), interfaces=taken)) as made:
        assert "02:00:00:00:00:01" in run("ip link show wan", made)


def test_routes_and_subnets_follow_those_of_home() -> None:
    changes = [
        "ip route replace default via 192.0.2.253 metric 100; ip route del 203.0.113.0/24",
        "ip -4 addr flush dev wan; ip addr add 192.0.2.2/24 dev wan; ip route add default via 192.0.2.254",
        "ip -4 addr flush dev wan; ip addr add 192.0.2.2/26 dev wan; ip route add default via 192.0.2.9",
    ]
    with cell_for(now := describe()) as made:
        assert run(ROUTES, made) == run(ROUTES)
        for change in changes:
            run(change)
            was, now = now, describe()
            with netlink.entered(made.fd):
                cell.change(threading.get_native_id(), was, now)
            assert run(ROUTES, made) == run(ROUTES)
            assert "src 192.0.2." in run("ip route get 203.0.113.1", made)


def test_a_route_that_home_forbids_the_user_stays_unusable() -> None:
    run("ip rule add uidrange 1000-1000 prohibit")
    with cell_for(describe()) as made:
        assert "unreachable" in run("! ip route get 192.0.2.5 2>&1", made)


def test_many_peers_do_not_fill_the_neighbour_table_of_the_host() -> None:
    with cell_for(describe()) as made, netlink.entered(made.fd), socket.socket(type=socket.SOCK_DGRAM) as s:
        for n in range(1, 100):
            s.sendto(b"", (f"203.0.113.{n}", 9))  # nothing reads the cell's device
        assert len(run("ip -4 neigh show nud all").splitlines()) == 1
