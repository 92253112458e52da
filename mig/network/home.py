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
from typing import Protocol

from mig import paths
from mig.errors import CannotMove
from mig.kernel.netlink import Message
from mig.messages.cell_network import PortsUsed
from mig.messages.departure import Packets
from mig.messages.home import Stored
from mig.messages.migration import HomesNetwork
from mig.model import ProcessFacts
from mig.network import addresses, drops, external_contact, home_names, lost_datagrams, policy, portset, reuseport, rules, sender, sockets
from mig.network.first_packets import FirstPackets
from mig.network.guest_connections import GuestConnections
from mig.network.guest_ports import GuestPorts
from mig.network.left_behind import LeftBehind
from mig.network.ports import Question
from mig.network.queue import ACCEPT, DROP, REPEAT
from mig.network.rules import Connection, of_port
from mig.network.wiring import Wiring, unable
from mig.tasks import next_beat
from mig.trust import relay_control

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


class HomeNetwork:
    """The network of the guest whose deputy is process ``pid``. ``root`` says whether the guest may use privileged ports."""

    def __init__(self, pid: int, root: bool, owner: Owner) -> None:
        self._pid, self._owner = pid, owner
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
        self.others = home_names.Poller(self._kept.own)
        self._connections = GuestConnections(self._ports)
        self._first = FirstPackets(self._ports, self._connections, owner.ask_bound, owner.deliver, self._sync)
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
        self._opening: asyncio.TimerHandle | None = None
        """The timer that retries opening the gate."""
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
            self.prepare()
        except OSError as e:
            why = f"home cannot lend it its network ({e.strerror}): try again later"
        if why := policy.obstacle(group, by_sender=required, unable=self.why_not or "", users=len(facts.uids)) or why:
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
            self.why_not = unable()

    def prepare(self) -> None:
        """Lease ports, and begin to follow home's routes. Idempotent; raises ``OSError``."""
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
                if new := {port for port in self._kept.ports("tcp") if of_port("tcp", port) not in kept}:
                    asyncio.get_running_loop().run_in_executor(None, sockets.end_time_waits, new)  # each would cost a client a SYN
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
            if self._wires is None and self._ports.is_settled():  # as for most guests, which never use the network
                return
            self._check_policy()
            self._drops.check_sends()
            if not self._gated:
                self._ports.review(release=not self._offered, keep=self._epoch > 0)
                self._sync()
        finally:
            pause = next_beat(_REVIEW_S, after_s=min(10 * _REVIEW_S, (time.thread_time() - began) / _SHARE))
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

    def release_ports(self) -> None:
        """Release all ports of the exited guest, whose data has been delivered."""
        if len(self._kept):
            self._kept.close()
            self._sync()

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
        self.prepare()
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
        """Connect the tunnel of the cell of ``epoch``, if it has one yet. Blocks briefly, and raises ``OSError``."""
        if tunnel is not None:
            with tunnel:
                self.open()  # the guest may have closed its only socket before the freeze
                if self._wires is not None:
                    self._tunnels[epoch] = self._wires.carry(tunnel)

    def drop(self, epoch: int) -> None:
        """Close the tunnel of the cell of ``epoch``, which is gone or will never run."""
        self._offered &= epoch <= self._present
        if self._wires is not None:
            if number := self._tunnels.pop(epoch, 0):
                self._wires.end(number)
            self._connections.forget(self._wires, epoch)

    def close(self) -> None:
        """Remove all rules, queues, tunnels and port reservations; idempotent."""
        self._cancel_opening()
        for epoch in [*self._connections.lingering, *self._tunnels]:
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
            self._connections.as_rules(self._wires.table, (c for s in its if (c := s.connection) is not None))
            rules.still(self._wires.table)

    def hold_here(self, its: dict[int, sockets.Inet]) -> None:
        """Queue all packets for the sockets ``its`` of the guest, which is frozen at home. Takes ownership of the sockets."""
        self.open()
        assert self._wires is not None
        self._its = its
        self._connections.leave_home(its.values())
        ports = [of_port("tcp", p) for p in sockets.listening(its.values())]
        ports += sorted({of_port("udp", s.local[1]) for s in its.values() if s.protocol == "udp" and s.local[1]})
        self._wires.change(*self._routed(), *rules.still(self._wires.table), *self._wires.table.add("gate", ports))

    def hold_there(self, own: Iterable[Connection]) -> None:
        """Queue at home all packets for the guest, which is frozen on its host with the connections ``own``."""
        if self._wires is None or not self._epoch:
            return
        self._wires.pause(self._tunnels[self._epoch], True)
        self._connections.own = self._connections.trusted(own)
        self._wires.change(*self._routed())

    def packets(self, epoch: int) -> Packets:
        """Count the packets that wait for the guest, and those that have passed the tunnel of the cell of ``epoch``."""
        if self._wires is None:
            return Packets()
        carried = relay_control.carried(self._tunnels[epoch]) if epoch in self._tunnels else None
        return Packets(waiting=self._wires.guest.waiting() + self._wires.wait.waiting(), carried=carried)

    def refuses(self, wanted: list[Connection]) -> list[str]:
        """Describe those of the ``wanted`` sockets that the guest may not have when it is restored at home; see :meth:`make_room`."""
        return [f"{c.protocol} port {c.local[1]}" for c in self._connections.refused(wanted)]

    def _routed(self) -> list[Message]:
        assert self._wires is not None
        return self._connections.as_rules(self._wires.table, self._connections.own)

    def make_room(self) -> None:
        """Release the reserved ports, so that the guest can bind them when it is restored at home."""
        if self._wires is not None:
            ports, self._is_returning = self._kept.ports("tcp"), True
            self._wires.change(*self._wires.table.add("gate", self._kept.wanted_keys()))  # first, or a packet would find its port closed
            self._kept.free()
            if not self._epoch:  # it was stored: the packets of one restored socket must wait for the next
                self._wires.change(*self._routed())
            sockets.destroy_leftovers(self._connections.own, ports)

    def stays(self) -> None:
        """Resume delivering packets to the guest where it is, after an aborted move."""
        if self._wires is None:
            return
        if not self._epoch:
            self._at_home()
            return
        if self._epoch in self._connections.lingering:
            self._wires.read(self._tunnels[self._epoch], self._wires.guest)
            self._connections.forget(self._wires, self._epoch)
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
        self._pause_before(epoch)
        if epoch in self._tunnels:
            self._wires.pause(self._tunnels[epoch], False)
        else:
            self._release_home()

    def _pause_before(self, epoch: int) -> None:
        """Stop the packets to the cell that the guest leaves for ``epoch``. It has asked for no hold if it had no socket at the freeze."""
        if self._wires is not None and epoch != self._epoch and self._epoch in self._tunnels.keys() - self._connections.lingering:
            self._wires.pause(self._tunnels[self._epoch], True)

    def _release_home(self) -> None:
        """Hand the guest's connections and their queued packets back to home's own network stack."""
        assert self._wires is not None
        self._wires.change(*self._connections.as_rules(self._wires.table, []))
        lost_datagrams.release(self._wires.guest, ACCEPT, self._owner.result_in_doubt)

    def arrived(self, epoch: int, *, home: bool) -> None:
        """Complete a move: the guest runs in the cell of ``epoch``. A remote cell without a tunnel has not used the network yet."""
        home = home and not self._offered  # a job with checkpoints has a network of its own there too
        self._away = not home and self._routes is not None
        if epoch != self._present:  # its cell has what was offered, and has missed all changes since
            self._present, self._offered, self._lent = epoch, False, None
            self._ports.arrived(self._connections.own if home else None)
        if self._wires is not None:
            self._pause_before(epoch)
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
            self._reviewing = asyncio.get_running_loop().call_later(next_beat(_REVIEW_S), self._review)

    def last_contact(self) -> float:
        """Return the wall time of the guest's last external packet: 0 for never, or now if it cannot be read."""
        try:
            return external_contact.last(self._wires.table) if self._wires is not None else 0.0
        except OSError as e:
            log.warning("when the guest last had a connection is not known: %s", e)
            return time.time()

    def stored(self, epoch: int, images: Stored) -> None:
        """Reserve the ports of a guest that is stored and runs nowhere. Clients wait until it resumes. Raises ``OSError``."""
        for earlier in self._tunnels.keys() - self._connections.lingering:
            self.drop(earlier)
        self._away, self._epoch, self._present, self._offered = False, 0, epoch, False
        self._ports.arrived(None)
        if images.connected:
            self.open()
        if self._wires is not None:
            self._ports.reserve([(protocol, address, port) for protocol, address, port in images.bound], images.addresses)
            self._cancel_opening()
            self._gated = True
            self._wires.change(*self._connections.as_rules(self._wires.table, []), *self._wires.table.add("gate", self._kept.keys()))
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
        lost_datagrams.release(self._wires.wait, verdict, self._owner.result_in_doubt)
        self._first.release(self._wires, verdict)
        self._drops.check_queues(self._wires.guest, self._wires.wait)

    def warn(self, reason: str) -> None:
        """Tell the guest's user of a network failure."""
        self._owner.network_failed(reason)

    def warn_of_older_host(self) -> None:
        """Warn if the guest has UDP ports, because its keeper drops the datagrams in the tunnel when it freezes it."""
        if self._kept.ports("udp"):
            self.warn(drops.OLDER_NODE)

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
        queue = self._connections.linger(self._wires, self._epoch, closed)
        self.left_behind.note(self._epoch, unsent)
        lost_datagrams.release(self._wires.guest, REPEAT, self._owner.result_in_doubt)  # some of theirs may wait there by now
        self._wires.read(self._tunnels[self._epoch], queue)
        self._wires.pause(self._tunnels[self._epoch], False)

    # -- ports that it has opened elsewhere ------------------------------------------------------------------------------------

    def _asked(self) -> None:
        assert self._wires is not None
        self._first.read(self._wires, self._in_rules[2], has_tunnel=self._epoch > 0, is_gated=self._gated)

    def answered(self, question: Question, bound: str) -> None:
        """Handle the keeper's reply: the address at which the guest has ``bound`` the port, or "" to have home refuse the packets."""
        if bound and self._is_returning:  # a reservation would be in CRIU's way
            log.info("the packets for %s port %d wait for the restore", question.protocol.upper(), question.local[1])
        elif self._wires is not None:
            self._first.answered(self._wires, question, bound if self._epoch else "")
