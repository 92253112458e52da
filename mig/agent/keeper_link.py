"""The agent's connection to one keeper: it carries signals and orders to the keeper, and reports about the guest back."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import deque
from typing import Any

from mig import timeouts, wire
from mig.agent.stop_reports import StopReports
from mig.control_socket import Reply
from mig.messages import cell_network, home, semaphores
from mig.messages.children import ChildSignal
from mig.messages.message import Message
from mig.messages.watch import Looked
from mig.tasks import wait_for
from mig.trust import relay_control

INPUT = (home.Signal, ChildSignal, cell_network.Datagram, semaphores.Exchanged, semaphores.Woken)
"""The messages that reach the guest itself. Only they pass the input barrier, because an invalidation may be waiting for the others."""
_MOST_UNHANDLED = 1024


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
        self._has_unconfirmed = False
        self._confirmations = 0  # outstanding
        self._reading = asyncio.Lock()
        self._unhandled: deque[wire.Map] = deque()
        self._error: EOFError | OSError | None = None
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
        self._has_unconfirmed |= isinstance(m, home.Signal | ChildSignal | home.Kill)
        async with self._lock:
            if isinstance(m, INPUT):
                relay_control.hold_next(self.sock)
            await wire.asend(self.sock, **m.to_map())

    async def confirm_signals(self) -> None:
        """Return when the keeper has delivered the signals that were sent so far, or is gone. Cancelling this loses a message.

        It reads ahead, because the handler of an earlier message may be waiting for input that is held until then.
        """
        if self._has_unconfirmed:
            self._has_unconfirmed = False
            self._confirmations += 1
            with contextlib.suppress(OSError):  # the reader of this link reports its end
                await self.send(home.ConfirmSignals())
        while self._confirmations > 0 and self._error is None and len(self._unhandled) < _MOST_UNHANDLED:
            async with self._reading:
                if self._confirmations > 0:
                    await self._read()

    async def receive(self) -> wire.Map:
        """Return the next message. Raises ``EOFError`` or ``OSError`` when the keeper is gone."""
        while not self._unhandled:
            if self._error is not None:
                raise self._error
            async with self._reading:
                if not self._unhandled:
                    await self._read()
        return self._unhandled.popleft()

    async def _read(self) -> None:
        if self._error is not None:
            return
        try:
            m = await wire.arecv(self.sock)
        except (EOFError, OSError) as e:
            self._error = e
            return
        if m.get("op") == home.SignalsConfirmed.op:
            self._confirmations -= 1
        elif m.get("op") not in (home.Looked.op, home.Printed.op):
            self._received_at = time.monotonic()
            self._unhandled.append(m)
        elif (answer := self._answers.pop(m["op"], None)) is not None:
            answer.set_result(m)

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
        return await wait_for(asyncio.shield(answer), timeouts.FACTS())

    def hang_up(self) -> None:
        """Shut the connection down, so that its reader sees EOF and closes it.

        If it were closed under the reader, its descriptor could be reused by a connection that the event loop would take for this one.
        """
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)

    async def finish(self) -> None:
        """Close the connection once nothing reads it."""
        if self._reading.locked():
            self.hang_up()
        async with self._reading:
            self.close()

    def close(self) -> None:
        """Close the connection; idempotent."""
        self.sock.close()
        if (answer := self._answers.pop(home.Printed.op, None)) is not None:
            answer.set_result(home.Printed(done=False).to_map())


async def look(k: KeeperLink | None, reply: Reply) -> None:
    """Answer a request for the guest's present facts, which its keeper ``k`` gathers."""
    await reply(Looked(facts=await k.look() if k else {}))
