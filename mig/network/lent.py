"""The network that home lends a guest: its rules, queues, ports and tunnels. They are set up only when the guest first uses the network."""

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
from mig.messages.cell_network import PortsUsed
from mig.messages.migration import HomesNetwork
from mig.model import ProcessFacts
from mig.network import addresses, drops, home_names, lost_datagrams, policy, portset, sender, sockets
from mig.network.first_packets import FirstPackets
from mig.network.guest_connections import GuestConnections
from mig.network.guest_ports import GuestPorts
from mig.network.left_behind import LeftBehind
from mig.network.ports import Question
from mig.network.rules import of_port
from mig.network.wiring import Wiring, unable
from mig.tasks import next_beat

log = logging.getLogger(__name__)

_REFUSAL_S = 1.0
"""Seconds for which a move delays the first packets to a port that nobody has."""
REVIEW_S, _SHARE = 0.2, 0.005
"""Seconds between checks of home's firewall and the other guests' leases, lengthened to stay within this share of a CPU."""


class Owner(Protocol):
    """The agent's services to :class:`LentNetwork`: messages to the guest's keeper, and reports to the user."""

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


class LentNetwork:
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
        self._first = FirstPackets(self._ports, self._connections, self._ask_bound, owner.deliver, self._sync, owner.result_in_doubt)
        self._in_rules: tuple[int, list[bytes], set[int]] = 0, [], set()
        """The leased, the reserved and the shared ports, as they are currently in the packet rules."""
        self._present = 0
        """The epoch of the guest's current cell."""
        self._offered = self._gated = False
        """Whether the next cell may have an earlier version of the lease, and whether the guest's sockets may exist in two places."""
        self._is_returning = False
        """Whether the guest's ports have been released for its restore at home."""
        self._is_resuming = False
        """Whether the guest runs in its next cell, whose keeper has yet to report that."""
        self._refusals: dict[Question, asyncio.TimerHandle] = {}
        """The timers of the first packets for which the cell that the guest is leaving has no port."""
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
            pause = next_beat(REVIEW_S, after_s=min(10 * REVIEW_S, (time.thread_time() - began) / _SHARE))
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

    def losses(self) -> list[str]:
        """Describe the guest's first datagrams that were lost in the queue of any agent. Raises ``OSError``."""
        return lost_datagrams.published(self._kept.udp_since)

    def close(self) -> None:
        """Remove all rules, queues, tunnels and port reservations; idempotent."""
        self._cancel_opening()
        self._cancel_refusals()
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
            self._wires.table.close()
            with contextlib.suppress(OSError):  # the rest must be closed too
                self._first.close(self._wires)
            self._wires.close()
            self._wires = None
        self._drops.close()
        self._ports.close()

    def _cancel_opening(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
            self._opening = None

    # -- ports that it has opened elsewhere ------------------------------------------------------------------------------------

    @property
    def _is_leaving(self) -> bool:
        """Whether a move is in its last steps, and the next cell can send already."""
        return self._gated and any(epoch > self._present for epoch in self._tunnels)

    def _asked(self) -> None:
        assert self._wires is not None
        self._first.read(self._wires, self._in_rules[2], has_tunnel=self._epoch > 0 or self._is_leaving, is_gated=self._gated)

    def _ask_bound(self, question: Question) -> None:
        if self._epoch:
            self._owner.ask_bound(question)
        else:
            self.answered(question, "")

    def answered(self, question: Question, bound: str) -> None:
        """Handle the keeper's reply: the address at which the guest has ``bound`` the port, or "" to have home refuse the packets."""
        # A reservation would be in CRIU's way at home, and a dump loses a handshake that is under way.
        if bound and (self._is_returning or (self._gated and question.protocol == "tcp")):
            log.info("the packets for %s port %d wait for the restore", question.protocol.upper(), question.local[1])
        elif not bound and self._is_leaving:  # the next cell may have it, and its packets can overtake its keeper's report
            if question not in self._refusals:
                self._refusals[question] = asyncio.get_running_loop().call_later(_REFUSAL_S, self._refuse, question)
        elif self._wires is not None:
            self._first.answered(self._wires, question, bound if self._epoch else "")

    def _refuse(self, question: Question) -> None:
        del self._refusals[question]
        if self._wires is not None and not self._is_resuming:
            self._first.answered(self._wires, question, "")

    def _cancel_refusals(self) -> None:
        self._is_resuming = False
        while self._refusals:
            self._refusals.popitem()[1].cancel()
