"""The client for requests about a guarded job to the omdiscd of another node."""

from __future__ import annotations

import asyncio
import socket
import time
from typing import Self

from mig import timeouts, wire
from mig.messages.message import Message
from mig.model import NodeInfo
from mig.trust import links

SILENT = (OSError, EOFError, TimeoutError, TypeError)
"""The exceptions that mean there was no reply, or none of the expected type."""


def clock() -> float:
    """Return the time for leases in seconds.  This clock keeps running while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Connection:
    """A connection to another node's omdiscd, for one request at a time."""

    def __init__(self, node: NodeInfo, conn: socket.socket) -> None:
        self._node, self._conn = node, conn

    @classmethod
    async def connect(cls, node: NodeInfo) -> Self:
        """Connect to ``node``.  Raises one of :data:`SILENT`."""
        addr = links.addresses().of(node.id) or node.addr
        return cls(node, await links.connect(node.id, addr, node.port, timeout=timeouts.ASKED()))

    async def ask[M: Message](self, question: Message, answer: type[M]) -> M:
        """Send ``question`` and return the reply.  Raises one of :data:`SILENT`, after which the connection is unusable."""
        async with asyncio.timeout(timeouts.ASKED()):
            await wire.asend(self._conn, **question.to_map())
            return await self._answer(answer)

    async def _answer[M: Message](self, answer: type[M]) -> M:
        m = await wire.arecv(self._conn)
        if m.get("op") != answer.op:
            raise wire.WireError(f"{self._node.name} answers {m.get('op')!r}: an older version runs there")
        return answer.from_map(m)

    async def receive[M: Message](self, seconds: float, answer: type[M]) -> M | None:
        """Wait up to ``seconds`` for an unsolicited message, and return it or None.  Raises like :meth:`ask`."""
        loop, something = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._conn, something.set)
        try:
            await asyncio.wait_for(something.wait(), seconds)
        except TimeoutError:
            return None
        finally:
            loop.remove_reader(self._conn)
        async with asyncio.timeout(timeouts.ASKED()):
            return await self._answer(answer)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._conn.close()


async def ask[M: Message](node: NodeInfo, question: Message, answer: type[M]) -> M:
    """Send one request over a new connection and return the reply.  Raises one of :data:`SILENT`."""
    async with await Connection.connect(node) as line:
        return await line.ask(question, answer)
