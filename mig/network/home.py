"""Home's end of a guest's network, owned by its agent and set up only when the guest first uses the network.

Packets for the guest wait in a netfilter queue at the point where home would have received them. Who reads that queue decides where they
go: the relay, for the tunnel to the current cell; nobody during a move, so that nothing is lost; or home's own sockets, if the guest
stays or comes home.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import socket
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol

from mig import losses, paths
from mig.errors import CannotMove
from mig.kernel.netlink import Message
from mig.messages.home import Packets, PortsUsed, Stored
from mig.messages.migration import HomesNetwork, Taken
from mig.model import ProcessFacts
from mig.network import (
    addresses,
    datagrams,
    drops,
    external_contact,
    home_names,
    oversized,
    policy,
    portset,
    reuseport,
    rules,
    sender,
    sockets,
    wiring,
)
from mig.network.guest_ports import GuestPorts
from mig.network.left_behind import LeftBehind
from mig.network.ports import Local, Question, about, transport
from mig.network.queue import ACCEPT, DROP, REPEAT, Packet, Queue
from mig.network.rules import FAMILIES, Connection, conns, of_connection, of_port
from mig.network.wiring import Wiring
from mig.trust import links

log = logging.getLogger(__name__)

_POLL_S, _COPY_ENDS_S = 0.005, 5.0
_REVIEW_S, _SHARE = 0.2, 0.005
"""Seconds between checks of home's firewall and the other guests' leases, lengthened to stay within this share of a CPU."""


class Owner(Protocol):
    """The agent's services to :class:`HomeNetwork`: messages to the guest's keeper, and reports to the user."""

    def ask_bound(self, question: Question) -> None:
        """Ask the keeper whether the guest has a socket at this port."""

    def lend(self, network: HomesNetwork) -> None:
        """Send the guest's cell an updated description of home's network."""

    def deliver(self, packet: bytes) -> None:
        """Have the keeper put this packet into the cell."""

    def keeps(self, ports: list[str]) -> None:
        """Report the ports that home now reserves for the guest."""

    def network_failed(self, reason: str) -> None:
        """Report a network failure of the guest to its user."""

    def result_in_doubt(self, reason: str) -> None:
        """Report a failure that puts the guest's result in doubt, such as dropped datagrams."""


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


class HomeNetwork:
    """The network of the guest whose deputy is process ``pid``. ``root`` says whether the guest may use privileged ports."""

    def __init__(self, pid: int, root: bool, owner: Owner) -> None:
        self._pid, self._root, self._owner = pid, root, owner
        self._sender = sender.of(pid)
        self._policy = policy.Policy()
        self.why_not: str | None = None
        """Why home cannot lend its network; "" if it can, and None until that has been checked."""
        self._routes: HomesNetwork | None = None
        """Home's addresses and routes; None before the first offer."""
        self._lent: HomesNetwork | None = None
        self._wires: Wiring | None = None
        self._changes: addresses.Changes | None = None
        self._ports = GuestPorts(paths.RUN / "ports", self._as_sender, root, owner.network_failed, owner.result_in_doubt)
        self._kept = self._ports.kept
        self._others = home_names.Poller(self._kept.own)
        self._oversized = oversized.Collector(owner.deliver)
        self._in_rules: tuple[int, list[bytes], set[int]] = 0, [], set()
        """The leased, the reserved and the shared ports, as they are currently in the packet rules."""
        self._present = 0
        """The epoch of the guest's current cell."""
        self._offered = self._gated = False
        """Whether the next cell may have an earlier version of the lease, and whether the guest's sockets may exist in two places."""
        self._is_returning = False
        """Whether the guest's ports have been released for its restore at home."""
        self._reviewing: asyncio.TimerHandle | None = None
        self._tunnels: dict[int, int] = {}
        """The relay's connection number of each cell's tunnel, by epoch."""
        self._epoch = 0
        """The epoch of the cell whose tunnel carries the guest's traffic; 0 if there is none."""
        self._away = False
        """Whether the guest is in a cell that uses the lent network."""
        self._its: dict[int, sockets.Inet] = {}
        """The guest's sockets at home, by inode."""
        self._own: set[Connection] = set()
        """The guest's connections at its last freeze."""
        self._brought: set[Connection] = set()
        """The guest's connections when it left home. It may return with one that has ended, which no host reports."""
        self._waiting: dict[Question, list[Packet]] = {}
        self._opening: asyncio.TimerHandle | None = None
        """The timer that retries opening the gate."""
        self._late: dict[int, _Late] = {}
        """The previous cells that still send the remaining data of connections that the guest had closed, by epoch."""
        self._drops = drops.AtHome(owner.network_failed)
        self.left_behind = LeftBehind(owner.result_in_doubt)

    # -- making it -------------------------------------------------------------------------------------------------------------

    def offer(self, facts: ProcessFacts) -> HomesNetwork | None:
        """Describe home's network for the guest's next cell; return None if home cannot lend it.

        Raises :class:`CannotMove` if the guest would escape a rule of home's firewall there.
        """
        group = self._as_sender().cgroup
        required, why = self._policy.by_sender(group), ""
        try:
            self._prepare()
        except OSError as e:
            why = f"home cannot lend it its network ({e.strerror}): try again later"
        if policy.filters_sockets(group):
            why = (
                f"its cgroup {group} filters its sockets with BPF (systemd's IPAddressDeny=, IPAccounting=, SocketBindDeny=), which would "
                "not hold on another node: run it at home, or outside of that unit"
            )
        elif required and self.why_not:
            why = f"home's firewall has rules by user or cgroup, and home cannot lend its network ({self.why_not}): run it at home"
        elif required and len(facts.uids) > 1:
            why = "its processes have several users, which home's firewall rules by user could not tell apart: run it at home"
        if why:
            raise CannotMove(f"{facts.comm} ({self._pid}) cannot be moved", reasons=[why])
        if self._routes is None:
            log.info("no network for the guest: %s", self.why_not)
            return None
        self._offered = True
        self._ports.adjust()
        self._sync()
        return dataclasses.replace(self._as_it_is(), required=required)

    def probe(self) -> None:
        """Set :attr:`why_not`, unless it is known. Blocks for up to an RCU grace period; a thread may call it before the first offer."""
        if self.why_not is None:
            self.why_not = wiring.unable()

    def _prepare(self) -> None:
        self.probe()
        if not self.why_not and self._routes is None:
            self._ports.open()
            self._changes = self._changes or addresses.Changes(self._routes_changed)
            self._routes = addresses.of_home(self._sender.uid)

    def set_deputy(self, pid: int) -> None:
        """Take the guest's cgroup at home from this process from now on."""
        self._pid = pid

    def set_groups(self, gid: int, groups: Iterable[int]) -> None:
        """Send with these groups instead of the deputy's. Call this before the first offer."""
        self._sender = self._sender._replace(gid=gid, groups=tuple(groups))

    def _as_sender(self) -> sender.Sender:
        """The user and groups with which the guest left, and the cgroup that it has at home now."""
        with contextlib.suppress(ProcessLookupError):  # the deputy was killed, and the guest is about to end
            self._sender = self._sender._replace(cgroup=sender.of(self._pid).cgroup)
        return self._sender

    def in_use(self) -> Taken:
        """Return the abstract socket names and the ports that other programs use at home."""
        return self._others.now()

    def _as_it_is(self) -> HomesNetwork:
        assert self._routes is not None
        return self._ports.added_to(self._routes)

    def _routes_changed(self) -> None:
        self._routes = addresses.of_home(self._sender.uid)
        if self._wires is not None:
            self._wires.route_again(not policy.routes_by_user())
            self._check_policy()
        self._sync()

    def _sync(self) -> None:
        """Update the packet rules, the port list for users and the current cell, in this order."""
        if self._wires is not None:
            table, (held, kept, shared) = self._wires.table, self._in_rules
            self._in_rules = now_held, now_kept, now_shared = self._ports.held, self._kept.keys(), self._kept.shared()
            self._wires.change(
                *(table.replace_ranges("own", portset.ranges(now_held)) if now_held != held else ()),
                *([table.empty("ports"), *table.add("ports", now_kept)] if now_kept != kept else ()),
                *([table.empty("shared"), *table.add("shared", [of_port("udp", p) for p in now_shared])] if now_shared != shared else ()),
            )
            if now_kept != kept:
                self._owner.keeps(self._kept.listed())
        if self._away and (now := self._as_it_is()) != self._lent:
            self._lent = now
            self._owner.lend(now)

    def _review(self) -> None:
        """Poll for changes that raise no event: other guests' leases, ports that became free, and iptables-legacy rules."""
        self._reviewing = None
        if not self._away:
            return
        began = time.thread_time()
        try:
            self._check_policy()
            self._drops.check_sends()
            if not self._gated:
                self._ports.review(release=not self._offered, keep=self._epoch > 0)
                self._sync()
        finally:
            pause = max(_REVIEW_S, min(10 * _REVIEW_S, (time.thread_time() - began) / _SHARE))
            self._reviewing = asyncio.get_running_loop().call_later(pause, self._review)

    def _check_policy(self) -> None:
        if self._wires is not None and self._wires.large and self._policy.by_sender(self._as_sender().cgroup):
            log.info("home has rules by user or cgroup: what the guest sends leaves in small packets, which is slower")
            self._wires.segment_all()

    def used(self, epoch: int, report: PortsUsed) -> None:
        """Handle a keeper's report of the ports that the guest uses in the cell of ``epoch``."""
        if epoch == self._present and self._away:
            self._ports.reported(report)
            if not self._gated:
                self._ports.review(release=not self._offered, keep=self._epoch > 0)
                self._sync()

    def on_exit(self) -> None:
        """Release the ports that may be locks, before the guest's parent can start the next program, and report dropped datagrams."""
        self._ports.on_exit()
        self._drops.check_sends()
        if self._wires is not None:
            self._drops.check_queues(self._wires.guest, self._wires.wait)

    def wants(self, epoch: int, count: int) -> None:
        """Handle a cell's request for ``count`` ephemeral ports. The cell gets a reply even if no port is free."""
        if epoch == self._present and self._away:
            self._ports.adjust(count)
            self._lent = None
            self._sync()

    def open(self) -> None:
        """Set up the rules and queues, because the guest uses its network or is about to move with sockets. Idempotent; raises
        ``OSError``.
        """
        if self._wires is not None:
            return
        self._prepare()
        if self._routes is None:
            return
        self._wires = Wiring(self._as_sender(), self._routes.mtu)
        self._kept.mark = self._wires.mark
        asyncio.get_running_loop().add_reader(self._wires.ask.sock, self._asked)
        self._wires.route_again(not policy.routes_by_user())
        self._check_policy()
        self._sync()

    def reaches(self, epoch: int) -> bool:
        """Return whether the cell of ``epoch`` has a tunnel."""
        return epoch in self._tunnels

    def join(self, epoch: int, tunnel: socket.socket | None) -> None:
        """Connect the tunnel of the cell of ``epoch``, if it has one yet. Blocks briefly."""
        if tunnel is not None:
            with tunnel:
                if self._wires is not None:
                    self._tunnels[epoch] = self._wires.carry(tunnel)

    def drop(self, epoch: int) -> None:
        """Close the tunnel of the cell of ``epoch``, which is gone or will never run."""
        if (number := self._tunnels.pop(epoch, 0)) and self._wires is not None:
            self._wires.end(number)
        self._offered &= epoch <= self._present
        self._forget(epoch)

    def close(self) -> None:
        """Remove all rules, queues, tunnels and port reservations; idempotent."""
        self._cancel_opening()
        for epoch in [*self._late, *self._tunnels]:
            self.drop(epoch)
        sockets.close(self._its.values())
        self._its = {}
        self._away = False
        if self._reviewing is not None:
            self._reviewing.cancel()
        if self._changes is not None:
            self._changes.close()
        if self._wires is not None:
            asyncio.get_running_loop().remove_reader(self._wires.ask.sock)
            self._wires.close()
            self._wires = None
        self._drops.close()
        self._ports.close()

    # -- while it moves --------------------------------------------------------------------------------------------------------

    def gate(self, ports: Iterable[int]) -> None:
        """Hold back new connections to these ports. The guest still runs, and accepts those already in progress."""
        self._cancel_opening()
        if ports := sorted({*ports, *self._kept.ports("tcp")}):
            self.open()
        if self._wires is not None:
            self._gated = True
            self._wires.change(*self._wires.table.add("gate", [of_port("tcp", p) for p in ports]))

    def rehearse(self, its: Iterable[sockets.Inet]) -> None:
        """Precompute the rule changes that :meth:`hold_here` will need for roughly these sockets, to shorten the pause."""
        if self._wires is not None:
            self._connections(c for s in its if (c := s.connection) is not None)
            rules.still(self._wires.table)

    def hold_here(self, its: dict[int, sockets.Inet]) -> None:
        """Queue all packets for the sockets ``its`` of the guest, which is frozen at home. Takes ownership of the sockets."""
        self.open()
        assert self._wires is not None
        self._its = its
        self._own = {c for s in its.values() if (c := s.connection) is not None}
        self._brought = self._own | sockets.ended(its.values())
        ports = [of_port("tcp", p) for p in sockets.listening(its.values())]
        ports += sorted({of_port("udp", s.local[1]) for s in its.values() if s.protocol == "udp" and s.local[1]})
        self._wires.change(*self._connections(self._own), *rules.still(self._wires.table), *self._wires.table.add("gate", ports))

    def hold_there(self, own: Iterable[Connection]) -> None:
        """Queue at home all packets for the guest, which is frozen on its host with the connections ``own``."""
        if self._wires is None or not self._epoch:
            return
        self._wires.pause(self._tunnels[self._epoch], True)
        self._own = self._trusted(own)
        self._wires.change(*self._connections(self._own))

    def packets(self, epoch: int) -> Packets:
        """Count the packets that wait for the guest, and those that have passed the tunnel of the cell of ``epoch``."""
        if self._wires is None:
            return Packets()
        carried = links.carried(self._tunnels[epoch]) if epoch in self._tunnels else None
        return Packets(waiting=self._wires.guest.waiting() + self._wires.wait.waiting(), carried=carried)

    def _trusted(self, reported: Iterable[Connection]) -> set[Connection]:
        """Filter the connections that a host reports, trusting only those that came from home or use one of the guest's ports."""
        leased = f"{self._ports.held:065536b}"[::-1]
        kept = {protocol: self._kept.ports(protocol) for protocol in rules.PROTOCOLS}
        its = set()
        for c in reported:
            if c in self._own or leased[c.local[1] & 0xFFFF] == "1" or c.local[1] in kept.get(c.protocol, ()):
                its.add(c)
            else:
                log.warning("%s is not a connection of the guest; its host's report is ignored", c)
        return its

    def refuses(self, wanted: list[Connection]) -> list[str]:
        """Describe those of the ``wanted`` sockets that the guest may not have when it is restored at home; see :meth:`make_room`."""
        kept = {*self._kept.ports("tcp"), *self._kept.ports("udp")}
        its = self._brought | self._trusted(c for c in wanted if c.protocol == "tcp" and c.remote[1] and c not in self._brought)
        return [
            f"{c.protocol} port {c.local[1]}"
            for c in wanted
            if not (c in its if c.protocol == "tcp" and c.remote[1] else self._may(c.local) or c.local[1] in kept or not c.local[1])
        ]

    def _connections(self, own: Iterable[Connection]) -> list[Message]:
        """Return the rule changes that make the guest's connection sets hold ``own``, plus the closed connections of previous cells."""
        assert self._wires is not None
        table, made = self._wires.table, []
        for f, keys in _by_family(own).items():
            last = {k for late in self._late.values() for k in late.keys[f]}
            made += [table.empty(conns(f)), *table.add(conns(f), sorted(last.union(keys)))]
        return made

    def make_room(self) -> None:
        """Release the reserved ports, so that the guest can bind them when it is restored at home."""
        if self._wires is not None:
            ports, self._is_returning = self._kept.ports("tcp"), True
            self._wires.change(*self._wires.table.add("gate", self._kept.keys()))  # first, or a packet would find its port closed
            self._wires.change(*self._wires.table.add("gate", [of_port(k.protocol, k.address[1]) for k in self._kept.free()]))
            if not self._epoch:  # it was stored: the packets of one restored socket must wait for the next
                self._wires.change(*self._connections(self._own))
            sockets.destroy_leftovers(self._own, ports)

    def stays(self) -> None:
        """Resume delivering packets to the guest where it is, after an aborted move."""
        if self._wires is None:
            return
        if not self._epoch:
            self._at_home()
            return
        if self._epoch in self._late:
            self._wires.read(self._tunnels[self._epoch], self._wires.guest)
            self._forget(self._epoch)
            self.left_behind.note(self._epoch, 0)
        self._wires.pause(self._tunnels[self._epoch], False)
        self._open_again(time.monotonic() + _COPY_ENDS_S)

    def _open_again(self, deadline: float) -> None:
        """Open the gate once the guest's ports are reserved again, or at ``deadline``.

        An aborted copy at home holds the ports until the kernel has killed it, and connections that it accepted would die with it.
        """
        if self._kept.take_again() or time.monotonic() > deadline:
            self._open_gate(REPEAT)
        else:
            self._opening = asyncio.get_running_loop().call_later(_POLL_S, self._open_again, deadline)

    def goes_on(self, epoch: int) -> None:
        """Release the queued packets of existing connections, because the guest is about to run in the cell of ``epoch``.

        Everything else waits for :meth:`arrived`.
        """
        if self._wires is None:
            return
        if epoch in self._tunnels:
            self._wires.pause(self._tunnels[epoch], False)
        else:
            self._release_home()

    def _release_home(self) -> None:
        """Hand the guest's connections and their queued packets back to home's own network stack."""
        assert self._wires is not None
        self._wires.change(*self._connections([]))
        self._release(self._wires.guest, ACCEPT)

    def arrived(self, epoch: int, *, home: bool) -> None:
        """Complete a move: the guest runs in the cell of ``epoch``. A remote cell without a tunnel has not used the network yet."""
        home = home and not self._offered  # a job with checkpoints has a network of its own there too
        self._away = not home and self._routes is not None
        if epoch != self._present:  # its cell has what was offered, and has missed all changes since
            self._present, self._offered, self._lent = epoch, False, None
            self._ports.arrived(self._own if home else None)
        if self._wires is not None:
            left, self._epoch = self._epoch, epoch if epoch in self._tunnels else 0
            if not self._epoch:
                self._at_home()
            else:
                if not left:
                    self._keep_ports()
                self._open_gate(REPEAT)
                self._wires.pause(self._tunnels[epoch], False)
        self._sync()
        if self._reviewing is None:
            self._reviewing = asyncio.get_running_loop().call_later(_REVIEW_S, self._review)

    def last_contact(self) -> float:
        """Return the wall time of the guest's last external TCP packet: 0 for never, or now if it cannot be read."""
        try:
            return external_contact.last(self._wires.table) if self._wires is not None else 0.0
        except OSError as e:
            log.warning("when the guest last had a connection is not known: %s", e)
            return time.time()

    def stored(self, epoch: int, images: Stored) -> None:
        """Reserve the ports of a guest that is stored and runs nowhere. Clients wait until it resumes. Raises ``OSError``."""
        for earlier in self._tunnels.keys() - self._late.keys():
            self.drop(earlier)
        self._away, self._epoch, self._present, self._offered = False, 0, epoch, False
        self._ports.arrived(None)
        if images.connected:
            self.open()
        if self._wires is not None:
            self._ports.reserve([(protocol, address, port) for protocol, address, port in images.bound], images.addresses)
            self._cancel_opening()
            self._gated = True
            self._wires.change(*self._connections([]), *self._wires.table.add("gate", self._kept.keys()))
            self._wires.guest.release(DROP)  # for a copy that is lost, which was further on than these images
            self._sync()

    def _at_home(self) -> None:
        """Stop diverting packets, because the guest uses home's network stack directly."""
        assert self._wires is not None
        sockets.close(self._its.values())
        self._its = {}
        self._kept.close()
        self._sync()
        self._wires.change(self._wires.table.clear("still"))
        self._release_home()
        self._open_gate(ACCEPT)

    def _cancel_opening(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
            self._opening = None

    def _open_gate(self, verdict: int) -> None:
        assert self._wires is not None
        self._cancel_opening()
        self._gated = self._is_returning = False
        self._wires.change(self._wires.table.empty("gate"))
        self._release(self._wires.wait, verdict)
        waiting, self._waiting = self._waiting, {}
        for packet in (p for some in waiting.values() for p in some):
            self._wires.ask.judge(packet, verdict)
        self._drops.check_queues(self._wires.guest, self._wires.wait)

    def warn(self, reason: str) -> None:
        """Tell the guest's user of a network failure."""
        self._owner.network_failed(reason)

    def warn_of_older_host(self) -> None:
        """Warn if the guest has UDP ports, because its keeper drops the datagrams in the tunnel when it freezes it."""
        if self._kept.ports("udp"):
            self.warn(drops.OLDER_NODE)

    def _release(self, queue: Queue, verdict: int) -> None:
        """Release a queue, and make up for the datagrams that the kernel has dropped from it."""
        lost: list[int] = []

        def replace(packet: Packet) -> None:
            protocol, at = transport(packet.data)
            if protocol == socket.IPPROTO_UDP:
                _, local, remote = about(packet)
                with contextlib.suppress(OSError):
                    if packet.is_whole and not oversized.is_one(packet):
                        datagrams.send_again(remote, local, packet.data[at + 8 :])
                        return
                lost.append(local[1])

        queue.release(verdict, replace)
        if lost:
            why = "a firewall chain at home was removed while they waited for its move"
            ports = ", ".join(map(str, sorted(set(lost))))
            self._owner.result_in_doubt(f"{len(lost)} UDP packet(s) for port {ports} are lost: {why}; {losses.RUN_AGAIN}")

    def _keep_ports(self) -> None:
        """After the guest has left home, turn its listeners and UDP sockets into port reservations, and silently drop its connections
        here.
        """
        assert self._wires is not None
        for loss in reuseport.lost_programs(self._its):
            self._owner.network_failed(loss)
        for s in self._its.values():
            self._kept.adopt(s)
        self._its = {}
        self._wires.change(self._wires.table.clear("still"))
        self._sync()

    # -- lingering -------------------------------------------------------------------------------------------------------------

    def let_finish(self, closed: Iterable[Connection], unsent: int | None) -> None:
        """Keep routing the ``closed`` connections to the cell that the guest is leaving, which has ``unsent`` bytes (None: unknown)."""
        if self._wires is None or not self._epoch:
            return
        table = self._wires.table
        late = self._late[self._epoch] = _Late(Queue(), f"late{self._epoch}", _by_family(self._trusted(closed)))
        self.left_behind.note(self._epoch, unsent)
        chain = table.chain(late.chain), table.rule(late.chain, self._wires.put(late.queue.number))
        named = [m for f, keys in late.keys.items() for m in (*table.add(conns(f), keys), *table.add(rules.late(f), keys, late.chain))]
        self._wires.change(*chain, *named)
        self._release(self._wires.guest, REPEAT)  # some of theirs may wait there by now
        self._wires.read(self._tunnels[self._epoch], late.queue)
        self._wires.pause(self._tunnels[self._epoch], False)

    def _forget(self, epoch: int) -> None:
        if (late := self._late.pop(epoch, None)) is None:
            return
        if self._wires is not None:
            table = self._wires.table
            self._wires.change(
                *(m for f, keys in late.keys.items() for m in table.remove(rules.late(f), keys)), *table.end_chain(late.chain)
            )
        late.queue.close()

    # -- ports that it has opened elsewhere ------------------------------------------------------------------------------------

    def _asked(self) -> None:
        """Handle first packets to ports that nobody has at home, and from ports that are not yet known to be the guest's."""
        assert self._wires is not None
        for packet in self._wires.ask.take():
            protocol, local, remote = about(packet)
            question, is_shared = Question(protocol, local), local[1] in self._in_rules[2]
            if packet.leaves:
                self._wires.ask.judge(packet, REPEAT if self._reserve_source_port(protocol, local, remote) else DROP)
            elif not self._epoch or not self._may(local):
                self._wires.ask.judge(packet, ACCEPT)
            elif protocol == "udp" and (is_shared or oversized.is_one(packet)) and (kept := self._kept.sockets(question)):
                if self._gated:
                    self._waiting.setdefault(question, []).append(packet)
                else:
                    self._oversized.expect(packet, kept)
                    self._wires.ask.judge(packet, ACCEPT)
                    self._oversized.collect()
            else:
                self._waiting.setdefault(question, []).append(packet)
                if len(self._waiting[question]) == 1:
                    self._owner.ask_bound(question)

    def _may(self, local: Local) -> bool:
        return self._root or local[1] >= 1024

    def _reserve_source_port(self, protocol: str, local: Local, remote: Local) -> bool:
        """Reserve a source port that the guest chose itself; return whether it may use that port."""
        assert self._wires is not None
        if not self._may(local) or not self._kept.take(protocol, local, listens=False):
            return False
        if protocol == "tcp":
            self._own.add(c := Connection(protocol, local, remote))
            self._wires.change(*self._wires.table.add(conns(c.family), [of_connection(c)]))
        else:
            self._sync()
        return True

    def answered(self, question: Question, bound: str) -> None:
        """Handle the keeper's reply: the guest has bound the port at address ``bound``, or, if that is "", home's kernel refuses the
        packets.
        """
        if bound and self._is_returning:  # a reservation would be in CRIU's way
            log.info("the packets for %s port %d wait for the restore", question.protocol.upper(), question.local[1])
            return
        packets = self._waiting.pop(question, [])
        if self._wires is None or not packets:
            return
        if bound == "::" and ":" not in question.local[0]:  # how a keeper of version 0.1 names a socket for both families
            bound = "0.0.0.0"
        there = bool(bound) and self._epoch > 0
        if there and question.protocol == "udp":  # not before: at a shared port, other senders may be those of another program
            self._kept.disconnect(question.local[1])
        there = there and (self._kept.gets(question) or self._kept.take(question.protocol, (bound, question.local[1]), listens=True))
        if there:
            self._sync()
        for packet in packets:  # one that no kept socket gets would be asked about for ever
            self._wires.ask.judge(packet, REPEAT if there and self._kept.gets(question) else ACCEPT)
