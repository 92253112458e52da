"""Home's end of a guest's network, owned by its agent.

Packets for the guest wait in a netfilter queue at the point where home would have received them. Who reads that queue decides where they
go: the relay, for the tunnel to the current cell; nobody during a move, so that nothing is lost; or home's own sockets, if the guest
stays or comes home.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable

from mig.kernel.netlink import Message
from mig.messages.departure import Packets
from mig.messages.home import Stored
from mig.network import drops, external_contact, lost_datagrams, reuseport, rules, sockets
from mig.network.lent import REVIEW_S, LentNetwork
from mig.network.queue import ACCEPT, DROP, REPEAT
from mig.network.rules import Connection, of_port
from mig.tasks import next_beat
from mig.trust import relay_control

log = logging.getLogger(__name__)

_POLL_S, _COPY_ENDS_S = 0.005, 5.0


class HomeNetwork(LentNetwork):
    """The guest's network, with the steps that hold its packets back during a move and release them afterwards."""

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
        self._is_resuming = self._is_leaving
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
            self._reviewing = asyncio.get_running_loop().call_later(next_beat(REVIEW_S), self._review)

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
            self._cancel_refusals()
            self._gated = True
            self._wires.change(*self._connections.as_rules(self._wires.table, []), *self._wires.table.add("gate", self._kept.keys()))
            self._wires.guest.release(DROP)  # for a copy that is lost, which was further on than these images
            self._first.release(self._wires, REPEAT)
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

    def _open_gate(self, verdict: int) -> None:
        assert self._wires is not None
        self._cancel_opening()
        self._cancel_refusals()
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
