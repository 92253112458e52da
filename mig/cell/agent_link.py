"""A keeper's connection to its guest's home agent, for one-way messages and for requests with replies."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import time
from typing import Any

from mig import timeouts, wire
from mig.cell import wall_clock
from mig.criu.opened_paths import opened, sockets
from mig.faults import Fault, reach
from mig.kernel import clocks
from mig.kernel.ready import readable
from mig.messages.cell_setup import AskClocks, AskRefused, Clocks, Refused
from mig.messages.children import Processes
from mig.messages.home import Exit, Hello, Lost, RootExit, Stopped
from mig.messages.message import Message
from mig.messages.migration import HomesPart
from mig.messages.semaphores import Exchange
from mig.messages.split import RelativeSignal
from mig.model import NodeInfo
from mig.trust import links, relay_control

log = logging.getLogger(__name__)


_MIN_SAMPLES, _MAX_SAMPLES, _QUICK_NS = 5, 30, 2_000_000
"""Clock synchronization: the minimum and maximum number of samples, and the round-trip time that is accurate enough to stop early."""
_NEWS = (Exchange, Exit, Processes, RelativeSignal, RootExit, Stopped)
"""The messages by which a guest may tell others that it has closed a locked file."""


async def connect(home: NodeInfo, request: HomesPart, *, kind: str, **about: Any) -> socket.socket:
    """Connect to the agent that the prepare message ``request`` names. See :class:`mig.messages.home.Hello` for ``kind`` and ``about``."""
    s = await links.connect(home.id, *request.agent, dead_after=timeouts.grace(), lasting=True)
    if kind in ("channel", "service"):
        relay_control.mark_output(s)
    await wire.asend(s, **Hello(token=request.token, epoch=request.epoch, kind=kind, mid=request.mid, **about).to_map())
    return s


def connect_ahead(home: NodeInfo, request: HomesPart, count: int) -> None:
    """Open ``count`` spare connections to that agent, for its next guest."""
    links.connect_ahead(home.id, *request.agent, count, dead_after=timeouts.grace(), lasting=True)


class AgentLink:
    """The message connection to the home agent. Several tasks may send, but only one may read."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._first_lock, theirs = socket.socketpair()
        with theirs:
            relay_control.ignore_releases(sock, theirs.fileno())
        self._lock = asyncio.Lock()
        self._answers: dict[str, asyncio.Future[wire.Map]] = {}
        self.wall_skew_ns = 0
        """Nanoseconds by which this node's wall clock is ahead of home's, after :meth:`compare_clocks`; 0 if they agree."""

    async def tell(self, m: Message) -> None:
        """Send one message to the agent. A send error is only logged, because the reading task detects a lost agent.

        The relay holds a message until home has the guest's earlier writes, and drops it if the mount ends first. The keeper ends the
        mount after its last message, so for that one this waits.
        """
        if isinstance(m, _NEWS) and self._first_lock.fileno() >= 0 and readable(self._first_lock.fileno(), seconds=0):
            await relay_control.released()
        try:
            async with self._lock:
                await wire.asend(self.sock, **m.to_map())
        except OSError as e:
            log.warning("cannot send %s to the home agent: %s", m.op, e)
            return
        if isinstance(m, (Exit, Lost)):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(relay_control.written(), None if isinstance(m, Exit) else timeouts.NOTICED())
            await reach(Fault.AFTER_EXIT)

    async def ask[M: Message](self, question: Message, answer: type[M]) -> M:
        """Send a request and wait for its reply. Another task must be running :meth:`receive`."""
        return await self._ask(question, answer, timeouts.AGENT())

    async def ask_without_timeout[M: Message](self, question: Message, answer: type[M]) -> M:
        """Like :meth:`ask`, for a reply that may take as long as an outage."""
        return await self._ask(question, answer, None)

    async def sync(self) -> None:
        """Wait, without a timeout, until the agent has read all earlier messages. Another task must be running :meth:`receive`."""
        await self.ask_without_timeout(AskClocks(), Clocks)  # agents of all versions answer this

    async def _ask[M: Message](self, question: Message, answer: type[M], timeout: float | None) -> M:
        f: asyncio.Future[wire.Map] = asyncio.get_running_loop().create_future()
        self._answers[answer.op] = f
        await self.tell(question)
        try:
            return answer.from_map(await asyncio.wait_for(f, timeout))
        finally:
            self._answers.pop(answer.op, None)

    async def talk[M: Message](self, question: Message, answer: type[M]) -> M:
        """Send a request and read the next message as its reply. No other task may be reading."""
        await wire.asend(self.sock, **question.to_map())
        return answer.from_map(await asyncio.wait_for(wire.arecv(self.sock), timeouts.AGENT()))

    async def refused(self, img_dir: str | os.PathLike[str], *, stores: bool = False) -> list[str]:
        """Return the files and sockets in these images that the guest has no right to open at home. No other task may be reading.

        With ``stores``, network sockets are skipped: they are checked later, and only for a restore in home's own network namespace.
        """
        answer = await self.talk(AskRefused(files=opened(img_dir), sockets=[] if stores else sockets(img_dir)), Refused)
        files = [f"{path}: a file that it may not open so" for path in answer.files]
        return files + [f"{name}: a network socket that is not its own" for name in answer.sockets]

    async def compare_clocks(self, *, at_home: bool, is_new: bool = False) -> clocks.Pair:
        """Return the offsets, in nanoseconds, of the guest's monotonic and boot clocks from this node's. No other task may be reading.

        The sample with the shortest round trip is used. Errors accumulate over many moves, so a slow node takes more samples. A guest
        that ``is_new`` has read no clock yet, and needs few.
        """
        if at_home:
            return (await self.talk(AskClocks(), Clocks)).ahead
        best, found = 1 << 62, (0, 0)
        least, most = (2, _MIN_SAMPLES) if is_new else (_MIN_SAMPLES, _MAX_SAMPLES)
        for i in range(most):
            if i >= least and best < _QUICK_NS:
                break
            sent = time.monotonic_ns()
            m = await self.talk(AskClocks(), Clocks)
            took = time.monotonic_ns() - sent
            if took < best:
                now = clocks.now()
                best, found = took, (m.monotonic + took // 2 - now[0], m.boottime + took // 2 - now[1])
                self.wall_skew_ns = wall_clock.skew(m.realtime, sent, time.monotonic_ns)
        return found

    async def receive(self) -> wire.Map:
        """Return the next message that is not a reply to :meth:`ask`. Raises ``EOFError`` or ``OSError`` if the agent is lost."""
        while True:
            m = await wire.arecv(self.sock)
            f = self._answers.get(str(m.get("op")))
            if f is None or f.done():
                return m
            f.set_result(m)

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self.sock.close()
        self._first_lock.close()
