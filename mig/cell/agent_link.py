"""A keeper's connection to the home agent of its guest: messages, and questions with their answers."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from typing import Any, TypeVar

from mig import timeouts, wire
from mig.criu.opened_paths import opened, sockets
from mig.kernel import clocks
from mig.messages.home import AskClocks, AskRefused, Clocks, Hello, Refused
from mig.messages.message import Message
from mig.messages.migration import HomesPart
from mig.model import NodeInfo
from mig.trust import links

log = logging.getLogger(__name__)

M = TypeVar("M", bound=Message)

_LOOKS, _MOST_LOOKS, _QUICK_NS = 5, 30, 2_000_000
"""Questions about home's clocks: at least, at most, and the nanoseconds for an answer that is exact enough."""


async def connect(home: NodeInfo, request: HomesPart, *, kind: str, **about: Any) -> socket.socket:
    """A connection to the agent that ``request`` (a prepare message) names; ``kind``, ``about``: see :class:`mig.messages.home.Hello`."""
    s = await links.connect(home.id, *request.agent, dead_after=timeouts.grace(), lasting=True)
    await wire.asend(s, **Hello(token=request.token, epoch=request.epoch, kind=kind, mid=request.mid, **about).to_map())
    return s


class AgentLink:
    """Sending is safe from several tasks; one of them reads."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._lock = asyncio.Lock()
        self._answers: dict[str, asyncio.Future[wire.Map]] = {}

    async def tell(self, m: Message) -> None:
        """Send one message; a lost agent is noticed by whoever reads from it."""
        try:
            async with self._lock:
                await wire.asend(self.sock, **m.to_map())
        except OSError as e:
            log.warning("the home agent does not hear %s: %s", m.op, e)

    async def ask(self, question: Message, answer: type[M]) -> M:
        """Send a question, wait for its answer; while :meth:`receive` is called by another task."""
        f: asyncio.Future[wire.Map] = asyncio.get_running_loop().create_future()
        self._answers[answer.op] = f
        await self.tell(question)
        try:
            return answer.from_map(await asyncio.wait_for(f, timeouts.AGENT()))
        finally:
            self._answers.pop(answer.op, None)

    async def talk(self, question: Message, answer: type[M]) -> M:
        """The same while nobody reads: the next message is the answer."""
        await wire.asend(self.sock, **question.to_map())
        return answer.from_map(await asyncio.wait_for(wire.arecv(self.sock), timeouts.AGENT()))

    async def refused(self, img_dir: str | os.PathLike[str], *, stores: bool = False) -> list[str]:
        """What these images would have CRIU open at home, and the guest may not have; while nobody reads.

        ``stores``: its network sockets are judged later, and only if it is restored in home's own network.
        """
        answer = await self.talk(AskRefused(files=opened(img_dir), sockets=[] if stores else sockets(img_dir)), Refused)
        files = [f"{path}: a file that it may not open so" for path in answer.files]
        return files + [f"{name}: a network socket that is not its own" for name in answer.sockets]

    async def compare_clocks(self, *, at_home: bool) -> clocks.Pair:
        """Nanoseconds by which the guest's monotonic and boot clocks are to be ahead of ours; while nobody reads.

        Of some answers the quickest is the most exact.  Errors of many moves add up in a guest's clock, so a busy node, where an answer
        takes long, is asked more often.
        """
        if at_home:
            return (await self.talk(AskClocks(), Clocks)).ahead
        best, found = 1 << 62, (0, 0)
        for i in range(_MOST_LOOKS):
            if i >= _LOOKS and best < _QUICK_NS:
                break
            sent = time.monotonic_ns()
            m = await self.talk(AskClocks(), Clocks)
            took = time.monotonic_ns() - sent
            if took < best:
                now = clocks.now()
                best, found = took, (m.monotonic + took // 2 - now[0], m.boottime + took // 2 - now[1])
        return found

    async def receive(self) -> wire.Map:
        """The next message that is no answer; raises ``EOFError`` or ``OSError`` when the agent is gone."""
        while True:
            m = await wire.arecv(self.sock)
            f = self._answers.get(str(m.get("op")))
            if f is None or f.done():
                return m
            f.set_result(m)

    def close(self) -> None:
        """End the connection; idempotent."""
        self.sock.close()
