"""The TCP connections that home routes to a guest: those that have moved with it, and closed ones that a previous cell still sends on."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from mig.kernel.netlink import Message
from mig.network import rules, sockets
from mig.network.guest_ports import GuestPorts
from mig.network.nft import Table
from mig.network.queue import Queue
from mig.network.rules import FAMILIES, Connection, conns, of_connection
from mig.network.wiring import Wiring

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Late:
    """The closed connections whose remaining data a previous cell still sends, and the queue of packets for that cell."""

    queue: Queue
    chain: str
    keys: dict[rules.Family, list[bytes]]


def _by_family(connections: Iterable[Connection]) -> dict[rules.Family, list[bytes]]:
    keys: dict[rules.Family, list[bytes]] = {f: [] for f in FAMILIES}
    for c in connections:
        keys[c.family].append(of_connection(c))
    return keys


class GuestConnections:
    """The connections of the guest that has these ``ports``."""

    def __init__(self, ports: GuestPorts) -> None:
        self._ports = ports
        self.own: set[Connection] = set()
        """The guest's connections at its last freeze."""
        self._brought: set[Connection] = set()
        """The guest's connections when it left home. It may return with one that has ended, which no host reports."""
        self._late: dict[int, _Late] = {}

    @property
    def lingering(self) -> set[int]:
        """The epochs of the previous cells that still send the remaining data of closed connections."""
        return set(self._late)

    def leave_home(self, its: Collection[sockets.Inet]) -> None:
        """Note the connections of the sockets ``its`` of the guest, which is frozen at home."""
        self.own = {c for s in its if (c := s.connection) is not None}
        self._brought = self.own | sockets.ended(its)

    def trusted(self, reported: Iterable[Connection]) -> set[Connection]:
        """Filter the connections that a host reports, trusting only those that came from home or use one of the guest's ports."""
        leased = f"{self._ports.held:065536b}"[::-1]
        kept = {protocol: self._ports.kept.ports(protocol) for protocol in rules.PROTOCOLS}
        its = set()
        for c in reported:
            if c in self.own or leased[c.local[1] & 0xFFFF] == "1" or c.local[1] in kept.get(c.protocol, ()):
                its.add(c)
            else:
                log.warning("%s is not a connection of the guest; its host's report is ignored", c)
        return its

    def refused(self, wanted: list[Connection]) -> list[Connection]:
        """Return those of the ``wanted`` sockets that the guest may not have when it is restored at home."""
        kept = {*self._ports.kept.ports("tcp"), *self._ports.kept.ports("udp"), 0}
        its = self._brought | self.trusted(c for c in wanted if c.protocol == "tcp" and c.remote[1] and c not in self._brought)
        return [
            c
            for c in wanted
            if not (c in its if c.protocol == "tcp" and c.remote[1] else self._ports.may_use(c.local[1]) or c.local[1] in kept)
        ]

    def add(self, wires: Wiring, c: Connection) -> None:
        """Route a connection that the guest is making from a port of its own choice."""
        self.own.add(c)
        wires.change(*wires.table.add(conns(c.family), [of_connection(c)]))

    def as_rules(self, table: Table, own: Iterable[Connection]) -> list[Message]:
        """Return the rule changes that make the guest's connection sets hold ``own``, plus the closed connections of previous cells."""
        made = []
        for f, keys in _by_family(own).items():
            last = {k for late in self._late.values() for k in late.keys[f]}
            made += [table.empty(conns(f)), *table.add(conns(f), sorted(last.union(keys)))]
        return made

    def linger(self, wires: Wiring, epoch: int, closed: Iterable[Connection]) -> Queue:
        """Divert the packets of the ``closed`` connections in the cell of ``epoch`` to a queue of their own, and return it."""
        table = wires.table
        late = self._late[epoch] = _Late(Queue(), f"late{epoch}", _by_family(self.trusted(closed)))
        chain = table.chain(late.chain), table.rule(late.chain, wires.put(late.queue.number))
        named = [m for f, keys in late.keys.items() for m in (*table.add(conns(f), keys), *table.add(rules.late(f), keys, late.chain))]
        wires.change(*chain, *named)
        return late.queue

    def forget(self, wires: Wiring, epoch: int) -> None:
        """Undo :meth:`linger`; idempotent."""
        if (late := self._late.pop(epoch, None)) is not None:
            table = wires.table
            wires.change(*(m for f, keys in late.keys.items() for m in table.remove(rules.late(f), keys)), *table.end_chain(late.chain))
            late.queue.close()
