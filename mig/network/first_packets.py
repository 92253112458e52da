"""Verdicts at home for the packets that no rule can classify: to ports that nobody has, and from ports not known to be the guest's.

Datagrams for :mod:`mig.network.oversized` arrive in the same queue.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container
from functools import partial

from mig.network import lost_datagrams, oversized
from mig.network.guest_connections import GuestConnections
from mig.network.guest_ports import GuestPorts
from mig.network.ports import Local, Question, about, outdated_syns
from mig.network.queue import ACCEPT, DROP, REPEAT, Packet
from mig.network.rules import Connection
from mig.network.wiring import Wiring

log = logging.getLogger(__name__)


class FirstPackets:
    """The reader of one guest's queue ``ask``.

    ``ask`` sends a question to the keeper, and ``deliver`` a packet. ``sync`` updates the packet rules after a port was reserved.
    ``doubt`` takes the message about datagrams that are lost.
    """

    def __init__(
        self, ports: GuestPorts, connections: GuestConnections, ask: Callable[[Question], None], deliver: Callable[[bytes], None],
        sync: Callable[[], None], doubt: Callable[[str], None],
    ) -> None:  # fmt: skip
        self._ports, self._kept, self._connections, self._ask, self._sync = ports, ports.kept, connections, ask, sync
        self._oversized, self._doubt = oversized.Collector(deliver), doubt
        self._waiting: dict[Question, list[Packet]] = {}

    def read(self, wires: Wiring, shared: Container[int], *, has_tunnel: bool, is_gated: bool) -> None:
        """Judge the packets in the queue, or ask the keeper about them. ``shared`` has the UDP ports that the rules treat as shared."""
        for packet in self._take(wires):
            protocol, local, remote = about(packet)
            question = Question(protocol, local)
            if packet.leaves:
                wires.ask.judge(packet, REPEAT if self._reserve_source_port(wires, protocol, local, remote) else DROP)
            elif not has_tunnel or not self._ports.may_use(local[1]):
                wires.ask.judge(packet, ACCEPT)
            elif protocol == "udp" and (local[1] in shared or oversized.is_one(packet)) and (kept := self._kept.sockets(question)):
                if is_gated:
                    self._waiting.setdefault(question, []).append(packet)
                else:
                    self._oversized.expect(packet, kept)
                    wires.ask.judge(packet, ACCEPT)
                    self._oversized.collect()
            else:
                self._waiting.setdefault(question, []).append(packet)
                if len(self._waiting[question]) == 1:
                    self._ask(question)

    def _take(self, wires: Wiring) -> list[Packet]:
        """Return the new packets, and replace the datagrams that were dropped before their verdict. Those may be any program's."""
        lost: list[Packet] = []
        packets = wires.ask.take(partial(lost_datagrams.replace, lost))
        own = [p for p in lost if p.leaves or self._kept.gets(Question("udp", about(p)[1]))]
        lost_datagrams.report(own, self._doubt)
        try:
            lost_datagrams.publish([p for p in lost if p not in own])
        except OSError as e:
            log.error("datagrams are lost, and the guest that may have their ports cannot be told: %s", e)
        return packets

    def _reserve_source_port(self, wires: Wiring, protocol: str, local: Local, remote: Local) -> bool:
        """Reserve a source port that the guest chose itself; return whether it may use that port."""
        if protocol == "udp" and local[1] in self._kept.ports(protocol):  # a report has reserved it while the packet was waiting
            self._sync()
            return True
        if not self._ports.may_use(local[1]) or not self._kept.take(protocol, local, listens=False):
            if protocol == "udp":  # a TCP connect times out
                self._ports.report_dropped(local[1])
            return False
        if protocol == "tcp":
            self._connections.add(wires, Connection(protocol, local, remote))
        else:
            self._sync()
        return True

    def answered(self, wires: Wiring, question: Question, bound: str) -> None:
        """Judge the packets that waited for ``question``. They are the guest's if it has ``bound`` an address, and else home's."""
        if not (packets := self._waiting.pop(question, [])):
            return
        protocol, (address, port) = question
        if bound == "::" and ":" not in address:  # how a keeper of version 0.1 names a socket for both families
            bound = "0.0.0.0"
        if bound and protocol == "udp":  # not before: at a shared port, other senders may be those of another program
            self._kept.disconnect(port)
        there = bool(bound) and (self._kept.gets(question) or self._kept.take(protocol, (bound, port), listens=True))
        if there:
            self._sync()
        for packet in packets:  # one that no kept socket gets would be asked about for ever
            wires.ask.judge(packet, REPEAT if there and self._kept.gets(question) else ACCEPT)

    def release(self, wires: Wiring, verdict: int) -> None:
        """Give all waiting packets this verdict, except repeated SYNs."""
        waiting, self._waiting = [p for some in self._waiting.values() for p in some], {}
        outdated = {p.id for p in outdated_syns(waiting)}
        for packet in waiting:
            wires.ask.judge(packet, DROP if packet.id in outdated else verdict)

    def close(self, wires: Wiring) -> None:
        """Pass on what waits, because it may be another guest's. The rules must be gone, so that nothing follows."""
        self.release(wires, ACCEPT)
        for packet in self._take(wires):
            wires.ask.judge(packet, DROP if packet.leaves else ACCEPT)
        self._take(wires)
