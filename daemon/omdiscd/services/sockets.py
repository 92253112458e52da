"""Finds this node's sockets on a service address, and prompts the clients of lost connections to send a packet."""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import logging
import random
import socket
import struct
from collections.abc import Iterable

from mig.kernel.netlink import SOCK_DIAG, Netlink
from mig.network.used_ports import bound_addresses, dump_sockets
from mig.service_config import Port, Service
from omdiscd.services.plan import Flow
from omdiscd.services.rules import MAX_LISTED

log = logging.getLogger(__name__)

_ESTABLISHED, _FIN_WAIT1, _CLOSE, _CLOSE_WAIT, _LISTEN = (1 << state for state in (1, 4, 7, 8, 10))
_ACK = 0x10


def listening(service: Service) -> frozenset[Port]:
    """Return the ports of ``service`` on which a socket listens. For a server that is away, that is its placeholder at home."""
    addresses = service.address, "::" if service.is_ipv6 else "0.0.0.0"
    with contextlib.closing(Netlink(SOCK_DIAG)) as link:
        found = [
            bound
            for protocol in {port.protocol for port in service.ports}
            for message in dump_sockets(link, protocol, _LISTEN if protocol == "tcp" else _CLOSE)
            for bound in bound_addresses(protocol, message)
        ]
    return frozenset(service.ports) & {Port(protocol, number) for protocol, address, number in found if address in addresses}


def connections(service: Service) -> list[Flow]:
    """Return up to :data:`MAX_LISTED` TCP connections to ``service`` whose clients may be waiting for this node."""

    def address(family: int, raw: bytes) -> str:
        return socket.inet_ntop(family, raw[: 4 if family == socket.AF_INET else 16]).removeprefix("::ffff:")

    with contextlib.closing(Netlink(SOCK_DIAG)) as link:
        flows = (
            (address(m[0], m[24:40]), int.from_bytes(m[6:8], "big"), port)
            for m in dump_sockets(link, "tcp", _ESTABLISHED | _FIN_WAIT1 | _CLOSE_WAIT)
            if Port("tcp", port := int.from_bytes(m[4:6], "big")) in service.ports and address(m[0], m[8:24]) == service.address
        )
        return list(itertools.islice(flows, MAX_LISTED))


def probe(service: Service, flows: Iterable[Flow]) -> None:
    """Send an ACK outside the window to the client of each flow.

    A reset is only valid with the right sequence number. The client reveals that number in its answer (RFC 9293, 3.10.7.4), which then
    reaches a node without a socket for it, and is reset.
    """
    source = ipaddress.ip_address(service.address).packed
    with socket.socket(socket.AF_INET6 if service.is_ipv6 else socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.bind((service.address, 0))
        raw.settimeout(1)
        for client, port, ours in flows:
            header = struct.pack("!HHIIBBH", ours, port, random.getrandbits(32), 0, 5 << 4, _ACK, 0)
            pseudo = source + ipaddress.ip_address(client).packed + struct.pack("!HH", socket.IPPROTO_TCP, len(header) + 4)
            checksum = -int.from_bytes(pseudo + header, "big") % 0xFFFF
            try:
                raw.sendto(header + struct.pack("!HH", checksum, 0), (client, 0))
            except OSError as e:
                log.debug("service %s: cannot probe %s: %s", service.name, client, e)
