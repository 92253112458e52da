"""Which address stands for a prefix of home's routes, and which routes a cell needs."""

from __future__ import annotations

import ipaddress
import socket

from mig.network.addresses import Prefix, condensed, samples


def prefix(text: str) -> Prefix:
    network = ipaddress.ip_network(text)
    return Prefix(socket.AF_INET if network.version == 4 else socket.AF_INET6, int(network.network_address), network.prefixlen)


def test_a_sample_lies_in_no_longer_prefix() -> None:
    given = ["0.0.0.0/0", "1.0.0.0/8", "10.0.0.0/24", "10.0.0.0/32", "10.0.0.1/32"]
    given += ["20.0.0.0/31", "20.0.0.0/32", "20.0.0.1/32", "127.0.0.1/32"]
    found = {str(p): socket.inet_ntoa(p.packed(address)) for p, address in samples(map(prefix, given)).items()}
    assert (found["0.0.0.0/0"], found["10.0.0.0/24"]) == ("2.0.0.0", "10.0.0.2")
    assert set(given) - set(found) == {"20.0.0.0/31", "127.0.0.1/32"}


def test_a_route_is_needed_only_where_the_source_differs() -> None:
    routes = {"0.0.0.0/0": "lan", "10.0.0.0/8": "vpn", "10.1.0.0/16": "vpn", "10.1.1.0/24": "lan", "11.0.0.0/8": "", "::/0": ""}
    needed = {str(p) for p, _ in condensed((prefix(p), source) for p, source in routes.items())}
    assert set(routes) - needed == {"10.1.0.0/16", "::/0"}
