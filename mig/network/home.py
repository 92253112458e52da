"""Home's end of a guest's network, owned by its agent.  Nothing of it is there before the guest uses its network.

What is for the guest waits in a queue where home would have received it.  Where the guest is, is a matter of who reads that queue: the
relay, for the tunnel to its present cell; nobody while it moves, so that nothing is lost; and if it stays or comes home, all goes on to
home's sockets.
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

from mig import paths
from mig.errors import CannotMove
from mig.kernel.netlink import Message
from mig.messages.home import PortsUsed, Stored
from mig.messages.migration import HomesNetwork, Taken
from mig.model import ProcessFacts
from mig.network import addresses, external_contact, home_names, oversized, policy, portset, rules, sender, sockets, wiring
from mig.network.guest_ports import GuestPorts
from mig.network.ports import Local, Question, about
from mig.network.queue import ACCEPT, DROP, REPEAT, Packet, Queue
from mig.network.rules import FAMILIES, Connection, conns, of_connection, of_port
from mig.network.wiring import Wiring

log = logging.getLogger(__name__)

_LOOK_S, _COPY_ENDS_S = 0.005, 5.0
_REVIEW_S, _SHARE = 0.2, 0.005
"""Seconds between two looks at home's firewall and the other guests' leases; more where that would take more than this share of a CPU."""


class Owner(Protocol):
    """Who speaks with the guest's keeper for us, and with who wants to know."""

    def ask_bound(self, question: Question) -> None:
        """Have the keeper answer."""

    def lend(self, network: HomesNetwork) -> None:
        """The guest's cell shall have this from now on."""

    def deliver(self, packet: bytes) -> None:
        """Have the keeper put this packet into the cell."""

    def keeps(self, ports: list[str]) -> None:
        """Home has these ports for the guest."""

    def network_failed(self, reason: str) -> None:
        """Tell the user."""


@dataclass(frozen=True)
class _Late:
    """Connections whose last words a cell still sends, and what waits for it."""

    queue: Queue
    chain: str
    keys: dict[rules.Family, list[bytes]]


def _by_family(connections: Iterable[Connection]) -> dict[rules.Family, list[bytes]]:
    keys: dict[rules.Family, list[bytes]] = {f: [] for f in FAMILIES}
    for c in connections:
        keys[c.family].append(of_connection(c))
    return keys


class HomeNetwork:
    """Of the guest for which process ``pid`` stands at home.  ``root``: whether it may have ports that are root's."""

    def __init__(self, pid: int, root: bool, owner: Owner) -> None:
        self._pid, self._root, self._owner = pid, root, owner
        self._sender = sender.of(pid)
        self._policy = policy.Policy()
        self.why_not: str | None = None
        """Why home cannot lend its network; "" if it can, None before anybody has asked."""
        self._routes: HomesNetwork | None = None
        """Home's addresses and routes; None before the first offer."""
        self._lent: HomesNetwork | None = None
        self._wires: Wiring | None = None
        self._changes: addresses.Changes | None = None
        self._ports = GuestPorts(paths.RUN / "ports", self._as_sender, root, owner.network_failed)
        self._kept = self._ports.kept
        self._oversized = oversized.Collector(owner.deliver)
        self._in_rules: tuple[int, list[bytes]] = 0, []
        """The leased and the kept ports, as the rules have them."""
        self._present = 0
        """The epoch of the cell in which the guest is."""
        self._offered = self._gated = False
        """Whether the next cell may have an earlier lease than the present one, and whether the guest's sockets may be in two places."""
        self._reviewing: asyncio.TimerHandle | None = None
        self._tunnels: dict[int, int] = {}
        """By epoch: what the relay calls it."""
        self._epoch = 0
        """Of the cell in which the guest has its network; 0: nowhere but at home."""
        self._away = False
        """Whether it is in a cell elsewhere that has what was lent."""
        self._its: dict[int, sockets.Inet] = {}
        """Home's sockets that are the guest's."""
        self._own: set[Connection] = set()
        """What it had when it stood still last."""
        self._brought: set[Connection] = set()
        """What it had when it left home.  It may come back with one of them that has ended, which no host names."""
        self._waiting: dict[Question, list[Packet]] = {}
        self._opening: asyncio.TimerHandle | None = None
        """Looks again whether the gate can be opened."""
        self._late: dict[int, _Late] = {}
        """Cells that the guest has left, and that still send what it had said before it closed a connection."""

    # -- making it -------------------------------------------------------------------------------------------------------------

    def offer(self, facts: ProcessFacts) -> HomesNetwork | None:
        """What the next cell must know to have home's network; None where that cannot be lent.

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

    def _prepare(self) -> None:
        if self.why_not is None:
            self.why_not = wiring.unable()
        if not self.why_not and self._routes is None:
            self._ports.open()
            self._changes = self._changes or addresses.Changes(self._routes_changed)
            self._routes = addresses.of_home(self._sender.uid)

    def _as_sender(self) -> sender.Sender:
        """The user and groups with which the guest left, and the cgroup that it has at home now."""
        with contextlib.suppress(ProcessLookupError):  # the deputy was killed, and the guest is about to end
            self._sender = self._sender._replace(cgroup=sender.of(self._pid).cgroup)
        return self._sender

    def in_use(self) -> Taken:
        """Names and ports that others have here."""
        return home_names.now(self._kept.ports)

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
        """Bring the rules, the list of ports for users and the present cell up to date, in this order."""
        if self._wires is not None:
            table, (held, kept) = self._wires.table, self._in_rules
            self._in_rules = now_held, now_kept = self._ports.held, self._kept.keys()
            self._wires.change(
                *(table.replace_ranges("own", portset.ranges(now_held)) if now_held != held else ()),
                *([table.empty("ports"), *table.add("ports", now_kept)] if now_kept != kept else ()),
            )
            if now_kept != kept:
                self._owner.keeps(self._kept.listed())
        if self._away and (now := self._as_it_is()) != self._lent:
            self._lent = now
            self._owner.lend(now)

    def _review(self) -> None:
        """Nothing tells of another guest's lease, of a port that has become free, or of a rule of iptables-legacy."""
        self._reviewing = None
        if not self._away:
            return
        began = time.thread_time()
        try:
            self._check_policy()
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
        """The keeper of that cell tells which ports the guest uses."""
        if epoch == self._present and self._away:
            self._ports.reported(report)
            if not self._gated:
                self._ports.review(release=not self._offered, keep=self._epoch > 0)
                self._sync()

    def wants(self, epoch: int, count: int) -> None:
        """It asks for so many ephemeral ports, and is answered even if it gets none."""
        if epoch == self._present and self._away:
            self._ports.adjust(count)
            self._lent = None
            self._sync()

    def open(self) -> None:
        """The guest uses its network, or is about to move with connections.  Idempotent; raises ``OSError``."""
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
        """Whether that cell has joined."""
        return epoch in self._tunnels

    def join(self, epoch: int, tunnel: socket.socket | None) -> None:
        """That cell has a device behind ``tunnel``; None: it has none yet.  Blocking, for a moment."""
        if tunnel is not None:
            with tunnel:
                if self._wires is not None:
                    self._tunnels[epoch] = self._wires.carry(tunnel)

    def drop(self, epoch: int) -> None:
        """That cell will not run, or is gone."""
        if (number := self._tunnels.pop(epoch, 0)) and self._wires is not None:
            self._wires.end(number)
        self._offered &= epoch <= self._present
        self._forget(epoch)

    def close(self) -> None:
        """Leave nothing; idempotent."""
        self._leave_shut()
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
        self._ports.close()

    # -- while it moves --------------------------------------------------------------------------------------------------------

    def gate(self, ports: Iterable[int]) -> None:
        """New connections to these wait from now on; those under way are taken by the guest, which still runs."""
        self._leave_shut()
        if ports := sorted({*ports, *self._kept.ports("tcp")}):
            self.open()
        if self._wires is not None:
            self._gated = True
            self._wires.change(*self._wires.table.add("gate", [of_port("tcp", p) for p in ports]))

    def rehearse(self, its: Iterable[sockets.Inet]) -> None:
        """The guest will stand still with these sockets, more or less: what :meth:`hold_here` will say of them is put together now."""
        if self._wires is not None:
            self._connections(c for s in its if (c := s.connection) is not None)
            rules.still(self._wires.table)

    def hold_here(self, its: dict[int, sockets.Inet]) -> None:
        """The guest stands still at home, where these sockets are its own: from now on nothing reaches them, but waits.  We close them."""
        self.open()
        assert self._wires is not None
        self._its = its
        self._own = {c for s in its.values() if (c := s.connection) is not None}
        self._brought = self._own | sockets.ended(its.values())
        ports = [of_port("tcp", p) for p in sockets.listening(its.values())]
        ports += sorted({of_port("udp", s.local[1]) for s in its.values() if s.protocol == "udp" and s.local[1]})
        self._wires.change(*self._connections(self._own), *rules.still(self._wires.table), *self._wires.table.add("gate", ports))

    def hold_there(self, own: Iterable[Connection]) -> None:
        """It stands still in its cell, with these connections: what is for it waits here."""
        if self._wires is None or not self._epoch:
            return
        self._wires.pause(self._tunnels[self._epoch], True)
        self._own = self._its_among(own)
        self._wires.change(*self._connections(self._own))

    def _its_among(self, told: Iterable[Connection]) -> set[Connection]:
        """What a host says of connections is true only of those that came from home, or are made from or to ports of the guest."""
        leased = f"{self._ports.held:065536b}"[::-1]
        kept = {protocol: self._kept.ports(protocol) for protocol in rules.PROTOCOLS}
        its = set()
        for c in told:
            if c in self._own or leased[c.local[1] & 0xFFFF] == "1" or c.local[1] in kept.get(c.protocol, ()):
                its.add(c)
            else:
                log.warning("%s is no connection of the guest's, whatever its host says", c)
        return its

    def refuses(self, wanted: list[Connection]) -> list[str]:
        """Those of the sockets with which its images would have it restored at home that it may not have here; see :meth:`make_room`."""
        kept = {*self._kept.ports("tcp"), *self._kept.ports("udp")}
        its = self._brought | self._its_among(c for c in wanted if c.protocol == "tcp" and c.remote[1] and c not in self._brought)
        return [
            f"{c.protocol} port {c.local[1]}"
            for c in wanted
            if not (c in its if c.protocol == "tcp" and c.remote[1] else self._may(c.local) or c.local[1] in kept or not c.local[1])
        ]

    def _connections(self, own: Iterable[Connection]) -> list[Message]:
        """That these are the guest's, and those whose last words a cell still sends."""
        assert self._wires is not None
        table, made = self._wires.table, []
        for f, keys in _by_family(own).items():
            last = {k for late in self._late.values() for k in late.keys[f]}
            made += [table.empty(conns(f)), *table.add(conns(f), sorted(last.union(keys)))]
        return made

    def make_room(self) -> None:
        """The guest is about to be restored at home: its ports, which are kept here, are its own."""
        if self._wires is not None:
            ports = self._kept.ports("tcp")
            self._wires.change(*self._wires.table.add("gate", [of_port(k.protocol, k.address[1]) for k in self._kept.free()]))
            if not self._epoch:  # it was stored: the packets of one restored socket must wait for the next
                self._wires.change(*self._connections(self._own))
            sockets.bury(self._own, ports)

    def stays(self) -> None:
        """The move is given up: all goes on to where the guest is."""
        if self._wires is None:
            return
        if not self._epoch:
            self._at_home()
            return
        if self._epoch in self._late:
            self._wires.read(self._tunnels[self._epoch], self._wires.guest)
            self._forget(self._epoch)
        self._wires.pause(self._tunnels[self._epoch], False)
        self._open_again(time.monotonic() + _COPY_ENDS_S)

    def _open_again(self, deadline: float) -> None:
        """A copy here that was given up has the guest's ports until the kernel has ended it: it would take who connects with it to its
        grave."""
        if self._kept.take_again() or time.monotonic() > deadline:
            self._open_gate(REPEAT)
        else:
            self._opening = asyncio.get_running_loop().call_later(_LOOK_S, self._open_again, deadline)

    def goes_on(self, epoch: int) -> None:
        """It is about to run in that cell.  Who has a connection with it has waited long enough; all else can wait for :meth:`arrived`."""
        if self._wires is None:
            return
        if epoch in self._tunnels:
            self._wires.pause(self._tunnels[epoch], False)
        else:
            self._release_home()

    def _release_home(self) -> None:
        """Its connections are home's own, with what has waited for them."""
        assert self._wires is not None
        self._wires.change(*self._connections([]))
        self._wires.guest.release(ACCEPT)

    def arrived(self, epoch: int, *, home: bool) -> None:
        """It runs in the cell of this epoch: at ``home``, or elsewhere, where it does not use its network yet if there is no tunnel."""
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
        """See :func:`mig.network.external_contact.last`; now, if that cannot be read."""
        try:
            return external_contact.last(self._wires.table) if self._wires is not None else 0.0
        except OSError as e:
            log.warning("when the guest last had a connection is not known: %s", e)
            return time.time()

    def stored(self, epoch: int, images: Stored) -> None:
        """The guest runs nowhere.  Its ports are reserved, and whoever connects waits until it has arrived.  Raises ``OSError``."""
        for earlier in self._tunnels.keys() - self._late.keys():
            self.drop(earlier)
        self._away, self._epoch, self._present, self._offered = False, 0, epoch, False
        self._ports.arrived(None)
        if images.connected:
            self.open()
        if self._wires is not None:
            self._ports.reserve([(protocol, address, port) for protocol, address, port in images.bound], images.addresses)
            self._leave_shut()
            self._gated = True
            self._wires.change(*self._connections([]), *self._wires.table.add("gate", self._kept.keys()))
            self._wires.guest.release(DROP)  # for a copy that is lost, which was further on than these images
            self._sync()

    def _at_home(self) -> None:
        """Home's sockets are the guest's."""
        assert self._wires is not None
        sockets.close(self._its.values())
        self._its = {}
        self._kept.close()
        self._sync()
        self._wires.change(self._wires.table.clear("still"))
        self._release_home()
        self._open_gate(ACCEPT)

    def _leave_shut(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
            self._opening = None

    def _open_gate(self, verdict: int) -> None:
        assert self._wires is not None
        self._leave_shut()
        self._gated = False
        self._wires.change(self._wires.table.empty("gate"))
        self._wires.wait.release(verdict)
        waiting, self._waiting = self._waiting, {}
        for packet in (p for some in waiting.values() for p in some):
            self._wires.ask.judge(packet, verdict)

    def _keep_ports(self) -> None:
        """Home's sockets were the guest's: what listens or takes datagrams keeps the port, connections live on elsewhere."""
        assert self._wires is not None
        for s in self._its.values():
            self._kept.adopt(s)
        self._its = {}
        self._wires.change(self._wires.table.clear("still"))
        self._sync()

    # -- last words ------------------------------------------------------------------------------------------------------------

    def let_finish(self, closed: Iterable[Connection]) -> None:
        """The cell in which it stands still has to send the last words of these: they go on with it."""
        if self._wires is None or not self._epoch:
            return
        table = self._wires.table
        late = self._late[self._epoch] = _Late(Queue(), f"late{self._epoch}", _by_family(self._its_among(closed)))
        chain = table.chain(late.chain), table.rule(late.chain, self._wires.put(late.queue.number))
        named = [m for f, keys in late.keys.items() for m in (*table.add(conns(f), keys), *table.add(rules.late(f), keys, late.chain))]
        self._wires.change(*chain, *named)
        self._wires.guest.release(REPEAT)  # some of theirs may wait there by now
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
        """First packets to ports that nobody has here, or from ports that are not known for the guest's."""
        assert self._wires is not None
        for packet in self._wires.ask.take():
            protocol, local, remote = about(packet)
            question = Question(protocol, local)
            if packet.leaves:
                self._wires.ask.judge(packet, REPEAT if self._speaks_from(protocol, local, remote) else DROP)
            elif not self._epoch or not self._may(local):
                self._wires.ask.judge(packet, ACCEPT)
            elif protocol == "udp" and oversized.is_one(packet) and (kept := self._kept.sockets(question)):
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

    def _speaks_from(self, protocol: str, local: Local, remote: Local) -> bool:
        """It has chosen this port itself to connect from; whether home has it for it."""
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
        """The guest is there, bound to this address; "": it is not, and home's kernel refuses."""
        packets = self._waiting.pop(question, [])
        if self._wires is None or not packets:
            return
        if bound == "::" and ":" not in question.local[0]:  # how a keeper of version 0.1 names a socket for both families
            bound = "0.0.0.0"
        there = bool(bound) and self._epoch > 0
        there = there and (self._kept.gets(question) or self._kept.take(question.protocol, (bound, question.local[1]), listens=True))
        if there:
            self._sync()
        for packet in packets:  # one that no kept socket gets would be asked about for ever
            self._wires.ask.judge(packet, REPEAT if there and self._kept.gets(question) else ACCEPT)
