"""The inside of a cell with home's network: what the guest says to itself stays there, and before a dump its sockets go deaf and dumb."""

from __future__ import annotations

import socket
import struct

from mig.kernel import netlink
from mig.kernel.netlink import ACK, CREATE, EXCLUSIVE, REQUEST, ROUTE, Message, Netlink, attribute
from mig.messages.migration import HomesNetwork
from mig.network import loopback6, nft, portset
from mig.network.cell import has_loopback6
from mig.network.rules import CRIU

_TCP, _UDP = b"\x06", b"\x11"
_PROTOCOLS = {"tcp": _TCP, "udp": _UDP}
_FIRST = -400
"""Among those who look at packets that come in."""
_NEW_RULE, _DEL_RULE = 32, 33
_LOCAL_TABLE, _BEFORE_HOME = 255, 1
_TO, _FROM, _PRIORITY, _PROTOCOL, _FROM_PORTS, _TO_PORTS = 1, 2, 6, 22, 23, 24
_MOST = 128
"""Ports of its own for which there is a shorter way."""
_MOST_RANGES = 3
"""The ranges of its ephemeral ports that answers reach by that way."""


def _short_way(protocol: bytes, to: bytes, *about: bytes, source: bytes = b"") -> Message:
    """What need not go by way of home: packets to this address, or from it; any where there is none."""
    family = socket.AF_INET6 if loopback6.ADDRESS in (to, source) else socket.AF_INET
    head = struct.pack("=8BI", family, len(to) * 8, len(source) * 8, 0, _LOCAL_TABLE, 0, 0, 1, 0)
    ends = [attribute(kind, address) for kind, address in ((_TO, to), (_FROM, source)) if address]
    fixed = attribute(_PRIORITY, struct.pack("=I", _BEFORE_HOME)) + attribute(_PROTOCOL, protocol)
    return _NEW_RULE, REQUEST | ACK | CREATE | EXCLUSIVE, head + b"".join([*ends, fixed, *about])


def to_itself(kept: str, own: list[tuple[int, int]]) -> list[Message]:
    """How the guest reaches a port that home keeps for it, and the answers reach its ``own`` ports, from which only it connects.

    ``kept``: as in :attr:`HomesNetwork.kept`; nothing for what is not understood, which goes by way of home.
    """
    protocol, _, place = kept.partition(" ")
    address, _, port = place.rpartition(":")
    if protocol not in _PROTOCOLS or not port.isdigit() or int(port) >= 1 << 16:
        return []
    try:
        there = loopback6.ADDRESS if address == "::1" else socket.inet_aton(address) if address else b""
    except OSError:
        return []
    number = struct.pack("=HH", int(port), int(port))
    back = (attribute(_FROM_PORTS, number) + attribute(_TO_PORTS, struct.pack("=HH", *ports)) for ports in own)
    kind = _PROTOCOLS[protocol]
    return [_short_way(kind, there, attribute(_TO_PORTS, number)), *(_short_way(kind, b"", ports, source=there) for ports in back)]


class Inside:
    """Of the running cell in whose network process ``pid`` is.  Raises ``OSError``."""

    def __init__(self, pid: int, home: HomesNetwork) -> None:
        self._ways: set[Message] = set()
        with netlink.within(pid):
            self._table, self._link = nft.Table("mig-cell"), Netlink(ROUTE)
            self._loopback6 = has_loopback6(home)
            device = socket.if_nameindex()[-1][1]
        t = self._table
        deaf = t.rule("into", nft.meta(nft.L4PROTO), nft.among("deaf"), nft.verdict(nft.DROP))
        dumb = t.rule("out", nft.meta(nft.L4PROTO), nft.among("deaf"), nft.verdict(nft.DROP))
        chains = t.chain("into", nft.INPUT, _FIRST), t.chain("out", nft.OUTPUT, _FIRST)
        let_in = loopback6.let_in(t, device) if self._loopback6 else []
        # datagrams that are put back after a dump (mig.network.datagrams)
        ours = nft.meta(nft.L4PROTO), nft.compare(nft.EQ, _UDP), nft.meta(nft.MARK), nft.compare(nft.EQ, CRIU.to_bytes(4, "little"))
        put_back = [t.rule(chain, *ours, nft.verdict(nft.ACCEPT)) for chain in ("into", "out")]
        t.make([t.table(), t.set("deaf", 1, (1,), (12,)), *chains, *put_back, deaf, dumb, *let_in])
        self.keep(home)

    def deafen(self, on: bool) -> None:
        """Whether its sockets hear and say nothing: what CRIU sees of them is how they go on elsewhere, and what is lost is sent again.

        See ``still`` in :mod:`mig.network.rules` for why they must not speak.
        """
        self._table.make(self._table.add("deaf", [nft.key(_TCP), nft.key(_UDP)]) if on else [self._table.empty("deaf")])

    def keep(self, home: HomesNetwork) -> None:
        """Home keeps these ports for the guest now."""
        own = portset.longest(portset.of(home.pool or [home.ports]), _MOST_RANGES)
        kept = sorted(k for k in home.kept if self._loopback6 or "::" not in k)[:_MOST]
        wanted = {way for name in kept for way in to_itself(name, own)}
        for way in [*(self._ways - wanted), *(wanted - self._ways)]:
            self._link.change([(_DEL_RULE, REQUEST | ACK, way[2]) if way in self._ways else way], "the network of a cell")
            self._ways ^= {way}

    def close(self) -> None:
        """Idempotent."""
        self._table.close()
        self._link.close()
