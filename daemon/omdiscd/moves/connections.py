"""Requests to other nodes' daemons. A connection is kept briefly for the next one, because placing a job takes several."""

from __future__ import annotations

import asyncio
import contextlib
import socket

from mig import timeouts, wire
from mig.messages.message import Message
from mig.model import NodeInfo
from mig.trust import links

KEEP_S = 5.0
"""Seconds for which an idle connection is kept; well below the peer's idle timeout."""
MAX_IDLE = 64

_Key = tuple[int, int, str, int]


class ConnectionPool:
    """At most one idle connection to each incarnation and address of a node."""

    def __init__(self) -> None:
        self._idle: dict[_Key, tuple[socket.socket, asyncio.TimerHandle]] = {}

    async def request(self, node: NodeInfo, question: Message) -> wire.Map | None:
        """Send ``question``, which must be idempotent, and return the reply. Return None if ``node`` does not answer in time."""
        key, timeout = (node.id, node.incarnation, node.addr, node.port), timeouts.ASKED(node.patience)
        with contextlib.suppress(OSError, EOFError, TimeoutError):
            async with asyncio.timeout(timeout):
                if key in self._idle:
                    with contextlib.suppress(OSError, EOFError):  # the peer has closed it
                        return await self._exchange(key, self._take(key), question)
                return await self._exchange(key, await links.connect(node.id, node.addr, node.port, timeout=timeout), question)
        return None

    async def _exchange(self, key: _Key, sock: socket.socket, question: Message) -> wire.Map:
        with contextlib.ExitStack() as unless_kept:
            unless_kept.enter_context(sock)  # after a timeout, the late reply would answer the next question
            await wire.asend(sock, **question.to_map())
            reply = await wire.arecv(sock)
            if key not in self._idle and len(self._idle) < MAX_IDLE:
                self._idle[key] = sock, asyncio.get_running_loop().call_later(KEEP_S, lambda: self._take(key).close())
                unless_kept.pop_all()
            return reply

    def _take(self, key: _Key) -> socket.socket:
        sock, expiry = self._idle.pop(key)
        expiry.cancel()
        return sock

    def close(self) -> None:
        """Close the idle connections."""
        for key in list(self._idle):
            self._take(key).close()
