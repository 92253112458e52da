"""The agent's connections to the keepers of its guest, by epoch.  During a move there are two: the source's and the destination's."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Awaitable, Callable

from mig import wire
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.lifecycle import KeeperConnected, KeeperGone
from mig.agent.listener import KeeperListener
from mig.messages import departure, home
from mig.messages.cell_queries import Answer
from mig.messages.message import Message

log = logging.getLogger(__name__)

_AWAIT_ANSWERS = (departure.Hold.op, departure.Expire.op)
"""The requests that wait for the guest's input or caches, and so for the keeper to follow a rename at home."""


class Keepers:
    """Accepts keepers, passes their messages to ``on_message``, and reports their coming and going to the life cycle.

    ``on_connect`` and ``on_close`` are called with each link; ``on_service``: see :class:`KeeperListener`.
    """

    def __init__(
        self, guest: HomeGuest, on_connect: Callable[[KeeperLink], None], on_message: Callable[[KeeperLink, wire.Map], Awaitable[None]],
        on_close: Callable[[KeeperLink], None], on_service: Callable[[socket.socket, home.Hello], None],
    ) -> None:  # fmt: skip
        self._guest, self._on_connect, self._on_message, self._on_close = guest, on_connect, on_message, on_close
        self.listener = KeeperListener(os.urandom(32), self._accept, on_service)
        self.listener.on_confirmations = self._accept_confirmations
        self._links: dict[int, KeeperLink] = {}
        self._dismissed: set[KeeperLink] = set()
        """The dropped links that must stay open for their order to kill."""

    @property
    def current(self) -> KeeperLink | None:
        """The link to the keeper of the guest's present cell."""
        return self._links.get(self._guest.life.epoch)

    @property
    def next(self) -> KeeperLink | None:
        """The link to the keeper of the cell that a move is preparing."""
        return self._links.get(self._guest.life.epoch + 1)

    def send(self, m: Message) -> None:
        """Send a message to the present keeper in the background, if there is one."""
        if (k := self.current) is not None:
            self.send_to(k, m)

    def send_to(self, k: KeeperLink, m: Message) -> None:
        """Send a message to this keeper in the background."""
        self._guest.tasks.spawn(_send(k, m))

    def is_local(self, k: KeeperLink) -> bool:
        """Return whether the keeper runs on this node.  What another node says about this node's processes must be ignored."""
        local = self.listener.hosts.get(k.epoch) == self._guest.node.id
        if not local:
            log.warning("the keeper on %s names processes of this node, which is ignored", self._guest.row.where)
        return local

    def drop_all(self, *, kill: bool) -> None:
        """Disconnect all keepers, and refuse the one that a move was about to start.  ``kill``: first have them kill their copies."""
        for k in self._links.values():
            if kill:
                self._dismissed.add(k)
                self._guest.tasks.spawn(_kill(k))
            else:
                k.hang_up()
        self._links.clear()
        self.listener.refuse(self._guest.life.epoch + 1)

    def close(self) -> None:
        self.listener.close()
        for k in self._links.values():
            k.close()

    def _accept(self, k: KeeperLink) -> None:
        self._links[k.epoch] = k
        self._on_connect(k)
        self._guest.post(KeeperConnected(k.epoch))
        self._guest.tasks.spawn(self._read(k))

    def _accept_confirmations(self, connection: socket.socket, epoch: int) -> None:
        if (k := self._links.get(epoch)) is None:
            connection.close()
        else:
            self._guest.tasks.spawn(k.read_confirmations(connection))

    async def _read(self, k: KeeperLink) -> None:
        """Dispatch a keeper's messages in order. Only its answers to our queries overtake a request that may be waiting for them."""
        last: asyncio.Future[None] | None = None
        with contextlib.suppress(EOFError, OSError):
            while True:
                m = await k.receive()
                if self._links.get(k.epoch) is not k:
                    if k not in self._dismissed:
                        break  # the link was dropped while this message was in flight
                elif m.get("op") != Answer.op and ((last is not None and not last.done()) or m.get("op") in _AWAIT_ANSWERS):
                    last = self._guest.tasks.spawn(self._dispatch_after(last, k, m))
                else:
                    await self._dispatch(k, m)
        if last is not None:
            await asyncio.wait([last])
        self._dismissed.discard(k)
        k.close()
        # An aborted move and its retry have the same epoch.  The end of the first one's link, which may be noticed late, means nothing.
        if self._links.get(k.epoch) is k:
            del self._links[k.epoch]
            self._on_close(k)
            self._guest.post(KeeperGone(k.epoch))

    async def _dispatch_after(self, earlier: asyncio.Future[None] | None, k: KeeperLink, m: wire.Map) -> None:
        if earlier is not None and not earlier.done():
            await asyncio.wait([earlier])
        if self._links.get(k.epoch) is k:
            await self._dispatch(k, m)

    async def _dispatch(self, k: KeeperLink, m: wire.Map) -> None:
        try:
            await self._on_message(k, m)
        except (EOFError, OSError) as e:
            if k.epoch > self._guest.life.epoch:
                raise  # closing the link fails its move at once
            log.warning("the keeper gets no answer to %s: %r", m.get("op"), e)  # the guest may have exited, which it reports next
            if not isinstance(e, (EOFError, ConnectionError, ProcessLookupError)):
                self._guest.report_error(e)
        except Exception as e:  # keep reading, or the guest's moves and its exit would go unnoticed
            log.exception("the keeper's message %r could not be handled", m.get("op"))
            self._guest.report_error(e)


async def _send(k: KeeperLink, m: Message) -> None:
    with contextlib.suppress(OSError):  # the reader of this link reports its end
        await k.send(m)


async def _kill(k: KeeperLink) -> None:
    await _send(k, home.Kill())
    k.hang_up()
