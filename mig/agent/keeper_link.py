"""The agent's connection to one keeper: it carries signals and orders to the keeper, and reports about the guest back."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from typing import Any

from mig import timeouts, wire
from mig.agent.stop_reports import StopReports
from mig.control_socket import Reply
from mig.messages import cell_network, home, semaphores
from mig.messages.children import ChildSignal
from mig.messages.message import Message
from mig.messages.watch import Looked
from mig.trust import relay_control

INPUT = (home.Signal, ChildSignal, cell_network.Datagram, semaphores.Exchanged, semaphores.Woken)
"""The messages that reach the guest itself. Only they pass the input barrier, because an invalidation may be waiting for the others."""


class KeeperLink:
    """The connection to the keeper of one epoch. One task calls :meth:`receive`; any task may send."""

    def __init__(self, sock: socket.socket, epoch: int, boot: str = "") -> None:
        """``boot``: the boot id of the keeper's node, if it has sent one."""
        self.sock, self.epoch, self.boot = sock, epoch, boot
        self._lock = asyncio.Lock()
        self._answers: dict[str, asyncio.Future[wire.Map]] = {}  # those that are awaited, by op
        self._received_at = time.monotonic()
        self._clock_ahead: int | None = None
        self.stops = StopReports()
        self.delivers_origins = False
        """See :attr:`mig.messages.home.Running.origins`."""
        self.rescans = False
        """See :attr:`mig.messages.home.Running.rescans`."""
        self.keeps_datagrams = False
        """See :attr:`mig.messages.home.Running.keeps_datagrams`."""
        self.prints = False
        """See :attr:`mig.messages.home.Running.prints`."""
        self.confirms_signals = False
        """See :attr:`mig.messages.home.Running.confirms_signals`."""
        self._signals_sent = self._signals_asked = self._signals_confirmed = 0
        self._has_confirmed = asyncio.Event()
        self.clock_offset = 0
        """Nanoseconds by which this keeper's given monotonic clock (:class:`mig.messages.cell_setup.Clocks`) is ahead of ours."""

    def set_clock_offset(self, offset: int) -> None:
        self.clock_offset = offset

    def note_clock(self, sent: int) -> None:
        """Estimate the keeper's clock from a message that has just arrived, and that was ``sent`` at this time of that clock."""
        self._clock_ahead = sent - time.monotonic_ns()

    def to_keeper_time(self, ours: int) -> int | None:
        """Convert a time of our monotonic clock to the keeper's. Return None if the keeper sends no time stamps.

        The result is early by the latency of the keeper's last message, and never late.
        """
        return None if self._clock_ahead is None else ours + self._clock_ahead

    @property
    def silent_s(self) -> float:
        """Seconds since the keeper's last message."""
        return time.monotonic() - self._received_at

    async def send(self, m: Message) -> None:
        """Send one message; raises ``OSError`` when the keeper is gone."""
        self._signals_sent += isinstance(m, home.Signal | ChildSignal | home.Kill)
        async with self._lock:
            if isinstance(m, INPUT):
                relay_control.hold_next(self.sock)
            await wire.asend(self.sock, **m.to_map())

    async def confirm_signals(self) -> None:
        """Return when the keeper has delivered the signals that were sent so far. It may never do so."""
        if (serial := self._signals_sent) > self._signals_asked:
            self._signals_asked = serial
            with contextlib.suppress(OSError):  # the reader of this link reports its end
                await self.send(home.ConfirmSignals(serial=serial))
        while self._signals_confirmed < serial:
            self._has_confirmed.clear()
            await self._has_confirmed.wait()

    async def read_confirmations(self, connection: socket.socket) -> None:
        """Read the answers to ``confirm signals`` until the keeper closes ``connection``, and close it."""
        with connection, contextlib.suppress(OSError, EOFError):
            while True:
                self._signals_confirmed = home.SignalsConfirmed.from_map(await wire.arecv(connection)).serial
                self._has_confirmed.set()

    async def receive(self) -> wire.Map:
        """Return the next message. Raises ``EOFError`` or ``OSError`` when the keeper is gone."""
        while (m := await wire.arecv(self.sock)).get("op") in (home.Looked.op, home.Printed.op):
            if (answer := self._answers.pop(m["op"], None)) is not None:
                answer.set_result(m)
        self._received_at = time.monotonic()
        return m

    async def look(self) -> dict[str, Any]:
        """Ask the keeper for the guest's present facts, including the reasons against a move. An older keeper yields an empty result."""
        try:
            return home.Looked.from_map(await self._ask(home.Look(), home.Looked.op)).facts
        except TimeoutError:
            return {}

    async def print(self, m: home.Print) -> bool:
        """Have the keeper write warnings, and return whether it has confirmed that."""
        try:
            return self.prints and home.Printed.from_map(await self._ask(m, home.Printed.op)).done
        except OSError:  # it is gone or silent
            return False

    async def _ask(self, question: Message, answer_op: str) -> wire.Map:
        if (answer := self._answers.get(answer_op)) is None:
            answer = self._answers[answer_op] = asyncio.get_running_loop().create_future()
            await self.send(question)
        return await asyncio.wait_for(asyncio.shield(answer), timeouts.FACTS())

    def hang_up(self) -> None:
        """Shut the connection down, so that its reader sees EOF and closes it.

        If it were closed under the reader, its descriptor could be reused by a connection that the event loop would take for this one.
        """
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection; idempotent."""
        self.sock.close()
        if (answer := self._answers.pop(home.Printed.op, None)) is not None:
            answer.set_result(home.Printed(done=False).to_map())


async def look(k: KeeperLink | None, reply: Reply) -> None:
    """Answer a request for the guest's present facts, which its keeper ``k`` gathers."""
    await reply(Looked(facts=await k.look() if k else {}))
