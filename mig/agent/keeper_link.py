"""The agent's connection to the keeper of the guest's present cell: signals and orders out, the guest's fate in."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from typing import Any

from mig import timeouts, wire
from mig.control_socket import Reply
from mig.messages import home
from mig.messages.message import Message
from mig.messages.watch import Looked


class KeeperLink:
    """One keeper (one epoch).  Messages that it sends are read with :meth:`receive`; sending is safe from several tasks."""

    def __init__(self, sock: socket.socket, epoch: int, boot: str = "") -> None:
        """``boot``: of its node, if it has told that."""
        self.sock, self.epoch, self.boot = sock, epoch, boot
        self._lock = asyncio.Lock()
        self._looked: asyncio.Future[wire.Map] | None = None
        self._heard = time.monotonic()
        self._clock_ahead: int | None = None
        self.told_ahead = 0
        """Nanoseconds by which the monotonic clock that it was told (:class:`mig.messages.home.Clocks`) is ahead of ours."""

    def stamped(self, sent: int) -> None:
        """A message has just come that it sent at this time of its own clock."""
        self._clock_ahead = sent - time.monotonic_ns()

    def its_time(self, ours: int) -> int | None:
        """A time of our monotonic clock by its own clock: early by the delay of its last message, never late.  None: it sends no times."""
        return None if self._clock_ahead is None else ours + self._clock_ahead

    @property
    def silent_s(self) -> float:
        """Seconds since it has said something."""
        return time.monotonic() - self._heard

    async def send(self, m: Message) -> None:
        """Send one message; raises ``OSError`` when the keeper is gone."""
        async with self._lock:
            await wire.asend(self.sock, **m.to_map())

    async def receive(self) -> wire.Map:
        """The next message; raises ``EOFError`` or ``OSError`` when the keeper is gone."""
        while (m := await wire.arecv(self.sock)).get("op") == home.Looked.op:
            if self._looked is not None and not self._looked.done():
                self._looked.set_result(m)
        self._heard = time.monotonic()
        return m

    async def look(self) -> dict[str, Any]:
        """The guest's facts as its host sees it now, with what speaks against a move; empty where an older version says nothing."""
        if self._looked is None or self._looked.done():
            self._looked = asyncio.get_running_loop().create_future()
            await self.send(home.Look())
        try:
            return home.Looked.from_map(await asyncio.wait_for(asyncio.shield(self._looked), timeouts.FACTS())).facts
        except TimeoutError:
            return {}

    def hang_up(self) -> None:
        """End the connection while somebody reads from it, who then sees its end and closes it.

        Closed at once, its descriptor's number would go to another connection, which the event loop would take for this one.
        """
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """End the connection; idempotent."""
        self.sock.close()


async def look(k: KeeperLink | None, reply: Reply) -> None:
    """Answer somebody who asks what a move of the guest would meet."""
    await reply(Looked(facts=await k.look() if k else {}))
