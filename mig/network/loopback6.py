"""Build the netlink messages that make ``::1`` in a cell lead to home. No I/O.

IPv6 has no ``route_localnet``: the kernel lets that address leave or enter only through the loopback interface.
"""

from __future__ import annotations

import socket
import struct

from mig.kernel.netlink import ACK, CREATE, REQUEST, Message, attribute
from mig.network import nft

ADDRESS = nft.address("::1")
OUT, IN = 101, 102
"""The routing tables for outgoing packets, and for those that arrive on the cell's interface."""
_DISGUISED = nft.address("100::1")
"""The temporary substitute for ``::1``. It is in the discard prefix, so no host has it."""
_NEW_ROUTE, _NEW_HOP, _REPLACE = 24, 104, 0x100
_UNICAST, _LOCAL = 1, 2
_TO, _DEVICE, _SOURCE, _BY_HOP = 1, 4, 7, 30
_HOP = struct.pack("=I", 1)
_LOOPBACK = 1
_FIRST = -500
_ENDS = (8, 24)
"""The offsets of the source and destination address in the IPv6 header."""


def routes(device: int) -> list[Message]:
    """Return the routes that send and receive ``::1`` through ``device``.

    Only a loopback route may have ``::1`` as its source, so the route is created on loopback and its next hop is then replaced.
    """
    return [
        _hop(_LOOPBACK, CREATE),
        _route(OUT, _UNICAST, attribute(_BY_HOP, _HOP), attribute(_SOURCE, ADDRESS)),
        _hop(device, _REPLACE),
        _route(IN, _LOCAL, attribute(_DEVICE, struct.pack("=I", device))),
    ]


def _hop(device: int, flags: int) -> Message:
    head = struct.pack("=B7x", socket.AF_INET6)
    return _NEW_HOP, REQUEST | ACK | flags, head + attribute(1, _HOP) + attribute(5, struct.pack("=I", device))


def _route(table: int, kind: int, *fields: bytes) -> Message:
    head = struct.pack("=8BI", socket.AF_INET6, 128, 0, 0, table, 4, 0, kind, 0)
    return _NEW_ROUTE, REQUEST | ACK | CREATE, head + attribute(_TO, ADDRESS) + b"".join(fields)


def let_in(t: nft.Table, device: str) -> list[Message]:
    """Return the rules that rewrite ``::1`` during the kernel's martian check, and restore it before the checksum is verified."""

    def has(at: int, address: bytes) -> tuple[bytes, ...]:
        v6 = nft.meta(nft.NFPROTO), nft.compare(nft.EQ, bytes([socket.AF_INET6]))
        return *v6, nft.payload(nft.NETWORK, at, len(address)), nft.compare(nft.EQ, address)

    made = [t.chain("disguise", nft.INGRESS, _FIRST, device), t.chain("reveal", nft.PREROUTING, _FIRST)]
    for at in _ENDS:
        made += [
            t.rule("disguise", *has(at, _DISGUISED), nft.verdict(nft.DROP)),  # a stranger would pass for localhost
            t.rule("disguise", *has(at, ADDRESS), nft.write(nft.NETWORK, at, _DISGUISED)),
            t.rule("reveal", *has(at, _DISGUISED), nft.write(nft.NETWORK, at, ADDRESS)),
        ]
    return made
