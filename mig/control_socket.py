"""The unix socket of an agent or keeper, on which omdiscd (or any root process) subscribes to its state and sends it orders.

Subscribers receive state updates and events (:mod:`mig.messages.watch`). Every other message is passed to the ``order`` callback, whose
replies go back to the requesting client under the request's id.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from mig import timeouts, wire
from mig.messages.message import Message
from mig.messages.watch import Event, Failed, State, Watch
from mig.model import GuestState
from mig.tasks import Tasks, beat, lasting

log = logging.getLogger(__name__)

Reply = Callable[[Message], Awaitable[None]]
Order = Callable[[wire.Map, Reply], Awaitable[None]]

_BACKLOG = 64
"""Maximum number of events that wait for a subscriber."""


class ControlSocket:
    """Serves the control socket at ``path`` until :meth:`close`. ``state`` returns the guest's current ``mosps`` row."""

    def __init__(self, path: Path, state: Callable[[], GuestState], order: Order) -> None:
        self.path, self.state, self.order = path, state, order
        self._watching: set[socket.socket] = set()
        self._unsent: deque[Event] = deque(maxlen=_BACKLOG)
        self._tasks = Tasks(None)
        self._locks: dict[socket.socket, asyncio.Lock] = {}
        self._inode: int | None = None
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)

    def listen(self) -> None:
        """Bind the socket, replacing a stale one. Only root may connect, and waits until :meth:`start`."""
        fresh = self.path.with_suffix(".new")  # omdiscd removes a socket that refuses connections, as one does before listen(2)
        fresh.unlink(missing_ok=True)
        old = os.umask(0o077)
        try:
            self._listener.bind(str(fresh))
        finally:
            os.umask(old)
        self._listener.listen(8)
        self._inode = fresh.stat().st_ino
        fresh.replace(self.path)

    def start(self) -> None:
        """Start serving clients, after calling :meth:`listen` if that is not done."""
        if not self._listener.getsockname():
            self.listen()
        self._tasks.spawn(lasting(self._accept, 0.2))
        self._tasks.spawn(self._tick())

    def rename(self, path: Path) -> None:
        """Give the socket another name. Its connections stay open."""
        self.path = self.path.rename(path)

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            s, _ = await loop.sock_accept(self._listener)
            self._locks[s] = asyncio.Lock()
            self._tasks.spawn(self._client(s))

    async def _tick(self) -> None:
        while True:
            await beat(1)
            await self.changed()

    async def _send(self, s: socket.socket, m: wire.Map) -> None:
        try:
            async with self._locks[s], asyncio.timeout(timeouts.LOCAL()):
                await wire.asend(s, **m)
        except (OSError, TimeoutError, KeyError):
            self._watching.discard(s)
            with contextlib.suppress(OSError):
                s.shutdown(socket.SHUT_RDWR)  # a partial message may have been sent; the client must reconnect

    async def _client(self, s: socket.socket) -> None:
        try:
            while True:
                m = await wire.arecv(s)
                if m.get("op") == Watch.op:
                    self._watching.add(s)
                    await self._send(s, State(state=self.state()).to_map())
                    while self._unsent and s in self._watching:
                        await self._send(s, self._unsent.popleft().to_map())
                else:
                    self._tasks.spawn(self._order(m, s))
        except (EOFError, OSError):
            pass
        finally:
            self._watching.discard(s)
            self._locks.pop(s, None)
            s.close()

    async def _order(self, m: wire.Map, s: socket.socket) -> None:
        async def reply(answer: Message) -> None:
            await self._send(s, answer.to_map() | {"id": m.get("id")})

        try:
            await self.order(m, reply)
        except Exception:
            log.exception("order %s failed", m.get("op"))
            await reply(Failed())

    async def changed(self) -> None:
        """Send the current state to all subscribers."""
        await self.tell(State(state=self.state()))

    async def event(self, **event: Any) -> None:
        """Send an event to all subscribers, or to the next one if omdiscd is not connected."""
        if self._watching:
            await self.tell(Event(event=event))
        else:
            self._unsent.append(Event(event=event))

    async def tell(self, m: Message) -> None:
        """Send a message to all subscribers."""
        words = m.to_map()
        for s in list(self._watching):
            await self._send(s, words)

    def close(self) -> None:
        """Stop serving and remove the socket, unless its name is another's: an aborted move and its retry have the same."""
        with contextlib.suppress(FileNotFoundError):
            if self.path.stat().st_ino == self._inode:
                self.path.unlink()
        self._inode = None
        self._tasks.cancel()
        for s in list(self._locks):
            with contextlib.suppress(OSError):
                s.shutdown(socket.SHUT_RDWR)  # what is queued still goes out
        self._listener.close()
