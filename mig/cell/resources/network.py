"""The guest's network in its cell. The tunnel to home is set up on first use, and the first packets queue until then."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable

from mig import losses, timeouts
from mig.cell.resources.bindings import BindCalls, Bindings
from mig.cell.resources.first_port import FirstPort
from mig.cell.resources.output_order import OutputOrder
from mig.cell.resources.placeholders import Placeholders
from mig.cell.resources.ports import CellPorts, Tell
from mig.kernel.ready import readable
from mig.messages.departure import Packets, Unsent
from mig.messages.migration import HomesNetwork
from mig.network import cell, drops, interfaces, oversized, own_datagrams, sockets
from mig.network.cell_rules import CellRules
from mig.tasks import POLL_S, all_of, lasting, poll
from mig.trust import relay_control

log = logging.getLogger(__name__)

_RETRY_S = 1.0
_BRIEF_S = 1.0
"""Seconds for which an exit waits for a FIN's acknowledgement, or for the data of a guest that a signal has killed."""
_IN_FLIGHT_S = 0.02
"""Seconds for the last packets to reach home, which they do on another connection than the exit."""


class CellNetwork:
    """The network of the cell whose PID 1 is ``pid``. ``device`` is its TUN descriptor, or -1 if it uses the host's network.

    ``connect`` opens a packet channel to home, and ``join`` asks home to start routing through it.
    """

    def __init__(
        self, device: int, pid: int, lent: HomesNetwork | None, connect: Callable[[], Awaitable[socket.socket]],
        join: Callable[[], Awaitable[object]],
    ) -> None:  # fmt: skip
        self._device, self._pid, self._lent, self._connect, self._join = device, pid, lent, connect, join
        self.placeholders = Placeholders(pid if device >= 0 else 0)
        self._tunnel = 0
        self._inside: CellRules | None = None
        self._ports: CellPorts | None = None
        self.bindings: Bindings | None = None
        self._joined = False
        self.first_port = FirstPort(lambda: self._ports is None or self._ports.has_sockets())
        self._joining = asyncio.Lock()
        self.stall_reason = ""
        """What :meth:`drain` is waiting for."""
        self._is_impatient = self._has_dropped = self._has_detoured = False
        self._warnings: list[str] = []
        if self.is_homes:  # packets on the host's own network would bypass the output barrier
            relay_control.start_write_behind()

    @property
    def is_homes(self) -> bool:
        """Whether the cell uses home's network rather than the host's."""
        return self._device >= 0

    @property
    def used(self) -> bool:
        """Whether the tunnel to home has been set up."""
        return self._tunnel > 0

    def carry(self, channel: socket.socket) -> None:
        """Set up the tunnel over ``channel``, paused until :meth:`go`. Blocks briefly."""
        assert self._lent is not None
        with channel:
            self._inside = self._inside or CellRules(self._pid, self._lent)
            self._tunnel = relay_control.carry_tun(channel, self._device, interfaces.mac_address(self._device))

    def go(self) -> None:
        """Unpause the tunnel, releasing the packets that have queued in the TUN device."""
        if self._tunnel:
            relay_control.pause(self._tunnel, False)
            self._joined = True
            self.first_port.release()

    def begin(self, tell: Tell, calls: BindCalls | None, pids: Callable[[], list[int]], *, has_sockets: bool) -> None:
        """Start tracking the ports of the running guest. ``tell`` sends a message to home; the rest is for :class:`Bindings`."""
        if self._lent is not None:
            self.bindings = Bindings(self.placeholders, calls, pids, has_sockets=has_sockets)
            self._ports = CellPorts(self._pid, self._lent, self.placeholders.datagrams, self.bindings, tell, lambda: self.used)

    async def watch(self) -> None:
        """Join home when the guest uses its network, and keep home informed of its ports and abstract socket names."""
        if self._ports is None or self._lent is None:
            return
        if not self._lent.pool:  # a home of version 0.1 has fixed ports
            await self._first_use(self._ports)
            return
        await all_of(lasting(self._ports.report), self._supply(self._ports))

    async def _supply(self, ports: CellPorts) -> None:
        await self._first_use(ports)
        try:
            await ports.supply()
        except OSError as e:
            log.warning("the guest gets more ports only once a second, and may run out of them in between: %s", e)

    def who_has(self, protocol: str, local: tuple[str, int]) -> str:
        """Return the guest's bound address that receives traffic for ``local``, or "" if there is none."""
        return self._ports.who_has(protocol, local) if self._ports is not None else ""

    async def _first_use(self, ports: CellPorts) -> None:
        if self._joined:
            return
        loop, is_wanted = asyncio.get_running_loop(), self.first_port.is_wanted
        loop.add_reader(self._device, is_wanted.set)
        try:
            if not ports.has_sockets():
                await poll(ports.has_sockets, POLL_S, is_wanted)
        finally:
            loop.remove_reader(self._device)
        await self.join()
        while not self._joined:
            await asyncio.sleep(_RETRY_S)
            await self.join()

    async def join(self) -> None:
        """Set up the tunnel and have home route the guest's traffic, unless that is done already. A failure is only logged."""
        async with self._joining:
            if self.is_homes and not self._joined:
                try:
                    if not self.used:
                        await asyncio.to_thread(self.carry, await self._connect())
                    await self._join()
                    self.go()
                except (OSError, EOFError, TimeoutError, RuntimeError) as e:  # the last: no thread
                    log.error("the guest cannot use its home's network yet: %s", e or type(e).__name__)
                    self.first_port.release()

    def change(self, lent: HomesNetwork) -> None:
        """Apply a change of home's addresses, routes or port grants to the cell."""
        if self._lent is None:
            return
        try:
            cell.change(self._pid, self._lent, lent)
            self._lent = lent
            if self._inside is not None:
                self._inside.keep(lent)
            if self._ports is not None:
                self._ports.change(lent)
        except OSError as e:  # the keeper would take it for the end of its link, and end the guest
            losses.warn_of_shortage("it has missed a change of home's addresses or routes", e)

    def deliver(self, packet: bytes) -> None:
        """Inject an oversized datagram from home into the cell. See :mod:`mig.network.oversized`."""
        try:
            oversized.deliver(self._device, packet)
        except OSError as e:
            losses.report(f"a large datagram could not be delivered to it ({e.strerror or e}), and it runs on without that datagram")

    def warn(self, text: str) -> None:
        """Keep a warning for :meth:`take_warnings`."""
        self._warnings.append(text)

    def take_warnings(self) -> list[str]:
        """Return and forget the warnings, with one that the cell has dropped datagrams of the guest, the first time that it has."""
        if not self._has_dropped and self.used and drops.in_cell(self._pid):
            self._has_dropped = True
            self.warn(drops.IN_CELL)
        if own_datagrams.warning and not self._has_detoured and self.used and drops.sent_in_cell(self._pid):
            self._has_detoured = True
            self.warn(own_datagrams.warning)
        found, self._warnings = self._warnings, []
        return found

    def deafen(self, on: bool, *, udp: bool = True) -> None:
        """Start or stop blocking the traffic of the guest's sockets. See :meth:`mig.network.cell_rules.CellRules.deafen`."""
        if self._inside is not None:
            self._inside.deafen(on, udp=udp)

    async def flush(self, ask_home: Callable[[], Awaitable[Packets]], *, receives: bool, leaves: bool) -> bool:
        """Wait until the datagrams in the tunnel of a frozen guest have arrived, which no one would send again. False after a timeout.

        With ``receives`` that includes those for the guest, of which home must send no more. If it ``leaves``, it includes its own.
        """
        sends = leaves and self._joined and drops.sent_in_cell(self._pid) > 0
        if not self._joined or not (sends or receives):
            return True
        began, sent, is_logged = time.monotonic(), None if sends else 0, False
        while time.monotonic() < began + timeouts.TUNNEL():
            is_queued = readable(self._device, seconds=0)
            if sent is None and not is_queued and (here := relay_control.carried(self._tunnel)) is not None:
                sent = here[0]
            if (at_home := (await ask_home()).carried) is None or (here := relay_control.carried(self._tunnel)) is None:
                return False
            if sent is not None and at_home[1] >= sent and (not receives or here[1] >= at_home[0]):
                return True
            if not is_logged:
                is_logged = True
                log.info("waiting for the tunnel to deliver its datagrams")
            await asyncio.sleep(min(_IN_FLIGHT_S, (time.monotonic() - began) / 4))
        return False

    async def finish(self, tell: Tell) -> None:
        """Wait, with a timeout, until the connections that the guest has closed have sent their data, and ``tell`` home the rest."""
        log.info("waiting for closed connections to send their remaining data")
        deadline = time.monotonic() + timeouts.LAST_WORDS()
        left = None
        while left != {} and time.monotonic() < deadline:
            await asyncio.sleep(0.5)
            left = await asyncio.to_thread(sockets.unacknowledged, self._pid)
            await tell(Unsent(size=sum(left.values())))

    async def drain(self, order: OutputOrder | None, *, is_killed: bool) -> None:
        """Send what the exited guest has left in the cell's network stack, which ends with the cell. Reports data that is lost.

        ``order`` may be holding packets back.
        """
        if not self.is_homes or not (self.used or readable(self._device, seconds=0)):
            return
        self._is_impatient = is_killed
        if order is not None:
            await order.release()
        await self.join()
        before, progress_at = None, time.monotonic()
        while True:
            is_queued, left = readable(self._device, seconds=0), await asyncio.to_thread(sockets.unacknowledged, self._pid)
            if not self._is_impatient and left != before:
                before, progress_at = left, time.monotonic()
            unsent = [f"{size} bytes that it had sent to {c.remote[0]} port {c.remote[1]}" for c, size in left.items() if size]
            waited = time.monotonic() - progress_at
            is_pending = bool(unsent) or (is_queued and self._joined)
            if waited > (timeouts.STALLED_PEER() if is_pending and not self._is_impatient else _BRIEF_S):
                if is_queued and not (unsent or is_killed):
                    unsent = ["the last packets that it had sent"]
                losses.report(*(f"{what} were not delivered when it exited" for what in unsent[:3]))
                return
            self.stall_reason = f"it has exited, and its peer has not received {unsent[0]}; SIGTERM ends the wait" if unsent else ""
            await asyncio.sleep(min(POLL_S, _IN_FLIGHT_S + waited / 4))
            if not left and not is_queued:
                return

    def interrupt_drain(self) -> None:
        """Make a :meth:`drain` in progress give up soon."""
        self._is_impatient = True

    def destroy(self) -> None:
        """End the tunnel and close the TUN device, which takes some 20 ms. No task may be using them."""
        if self._tunnel:
            relay_control.end(self._tunnel)
        if self._device >= 0:
            os.close(self._device)
        self._tunnel, self._device = 0, -1

    def close(self) -> None:
        """Close the placeholders, port tracking and packet rules. Idempotent."""
        self.placeholders.close()
        if self._ports is not None:
            self._ports.close()
        if self._inside is not None:
            self._inside.close()
            self._inside = None
