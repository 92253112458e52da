"""The rules inside a cell's network namespace: a shortcut for the guest's TCP to itself, and a block on all traffic before a dump."""

from __future__ import annotations

import socket
import struct

from mig.kernel import netlink
from mig.kernel.netlink import ACK, CREATE, EXCLUSIVE, REQUEST, ROUTE, Message, Netlink, attribute
from mig.messages.migration import HomesNetwork
from mig.network import interfaces, loopback6, nft, portset
from mig.network.cell import TO_HOME, has_loopback6
from mig.network.rules import CRIU

_TCP, _UDP = b"\x06", b"\x11"
_FIRST = -400
"""The priority of the cell's netfilter chains, ahead of all others."""
_NEW_RULE, _DEL_RULE = 32, 33
_LOCAL_TABLE, _LOOK_UP, _GO_TO = 255, 1, 2
_REPLIES, _DETOURS, _REQUESTS = range(TO_HOME - 3, TO_HOME)
"""The priorities of the routing rules."""
_TO, _FROM, _TARGET, _PRIORITY, _PROTOCOL, _FROM_PORTS, _TO_PORTS = 1, 2, 4, 6, 22, 23, 24
_LAST_PORT = 65534
"""The highest port that a routing rule can name."""
_MOST = 128
"""The maximum number of the guest's ports that get a local shortcut."""
_MOST_RANGES = 3
"""The maximum number of ephemeral port ranges whose replies take the shortcut."""


def _shortcut(priority: int, to: bytes, *about: bytes, source: bytes = b"") -> Message:
    """Return a routing rule that delivers matching packets locally, bypassing home. An empty ``to`` or ``source`` matches any address."""
    family = socket.AF_INET6 if loopback6.ADDRESS in (to, source) else socket.AF_INET
    head = struct.pack("=8BI", family, len(to) * 8, len(source) * 8, 0, _LOCAL_TABLE, 0, 0, _LOOK_UP, 0)
    ends = [attribute(kind, address) for kind, address in ((_TO, to), (_FROM, source)) if address]
    return _rule(head, priority, *ends, *about)


def _detours(family: int, own: list[tuple[int, int]]) -> list[Message]:
    """Return the routing rules that send TCP from ports other than ``own`` through home.

    Replies to those ports take no shortcut, and home would reset a connection whose SYN it has not seen.
    """
    head, target = struct.pack("=8BI", family, 0, 0, 0, 0, 0, 0, _GO_TO, 0), attribute(_TARGET, struct.pack("=I", TO_HOME))
    others = portset.ranges(portset.of([(1, _LAST_PORT)]) & ~portset.of(own))
    return [_rule(head, _DETOURS, target, attribute(_FROM_PORTS, struct.pack("=HH", *ports))) for ports in others]


def _rule(head: bytes, priority: int, *fields: bytes) -> Message:
    fixed = attribute(_PRIORITY, struct.pack("=I", priority)) + attribute(_PROTOCOL, _TCP)
    return _NEW_RULE, REQUEST | ACK | CREATE | EXCLUSIVE, head + b"".join([fixed, *fields])


def to_itself(kept: str, own: list[tuple[int, int]]) -> list[Message]:
    """Return the routing rules that keep TCP between a reserved port and the guest's ephemeral ports ``own`` inside the cell.

    ``kept`` is an entry of :attr:`HomesNetwork.kept`. An entry that is not understood gives no rules, so its traffic goes through home.
    """
    protocol, _, place = kept.partition(" ")
    address, _, port = place.rpartition(":")
    if protocol != "tcp" or not port.isdigit() or int(port) > _LAST_PORT:
        return []
    try:
        there = loopback6.ADDRESS if address == "::1" else socket.inet_aton(address) if address else b""
    except OSError:
        return []
    number = struct.pack("=HH", int(port), int(port))
    back = (attribute(_FROM_PORTS, number) + attribute(_TO_PORTS, struct.pack("=HH", *ports)) for ports in own)
    detours = _detours(socket.AF_INET6 if address == "::1" else socket.AF_INET, own)
    replies = (_shortcut(_REPLIES, b"", ports, source=there) for ports in back)
    return [*detours, _shortcut(_REQUESTS, there, attribute(_TO_PORTS, number)), *replies]


class CellRules:
    """The packet and routing rules of a running cell, in the network namespace of process ``pid``. Raises ``OSError``."""

    def __init__(self, pid: int, home: HomesNetwork) -> None:
        self._ways: set[Message] = set()
        with netlink.within(pid):
            self._table, self._link = nft.Table("mig-cell"), Netlink(ROUTE)
            self._loopback6 = has_loopback6(home)
            device = interfaces.tunnel().name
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

    def deafen(self, on: bool, *, udp: bool = True) -> None:
        """Block (``on``) or unblock all TCP and UDP packets of the cell, so that socket state cannot change after CRIU has read it.

        TCP retransmits what is dropped. See ``still`` in :mod:`mig.network.rules` for why the sockets must not send either. Without
        ``udp``, only TCP is blocked.
        """
        self._table.make(self._table.add("deaf", [nft.key(_TCP), *[nft.key(_UDP)] * udp]) if on else [self._table.empty("deaf")])

    def keep(self, home: HomesNetwork) -> None:
        """Update the local shortcuts to match the ports that home now reserves for the guest."""
        own = portset.longest(portset.of(home.pool or [home.ports]), _MOST_RANGES)
        kept = sorted(k for k in home.kept if k.startswith("tcp ") and (self._loopback6 or "::" not in k))[:_MOST]
        wanted = {way for name in kept for way in to_itself(name, own)}
        for way in [*(self._ways - wanted), *(wanted - self._ways)]:
            self._link.change([(_DEL_RULE, REQUEST | ACK, way[2]) if way in self._ways else way], "the network of a cell")
            self._ways ^= {way}

    def close(self) -> None:
        """Remove the packet rules, and close the netlink socket; idempotent."""
        self._table.close()
        self._link.close()
