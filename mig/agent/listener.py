"""The agent's TCP listener for keepers, and the connections that have arrived, by epoch.

An epoch is one stay of the guest in one cell. The next cell connects while the guest still runs in the old one.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import socket
import time
from collections.abc import Callable

from mig import timeouts, wire
from mig.agent.keeper_link import KeeperLink
from mig.messages.home import Hello
from mig.tasks import Tasks
from mig.trust import links, listening, relay_control, spares
from mig.trust.rejected_peers import Strangers
from mig.trust.store import Peer

log = logging.getLogger(__name__)

_RETRY_S = 0.2
"""Seconds between two attempts to accept while descriptors are short."""


class ParkedListener:
    """The listening socket of an agent on standby, and the spare connections (:mod:`mig.trust.spares`) that its keeper has opened."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.spares: list[socket.socket] = []

    def accept(self) -> None:
        """Begin the handshake of one connection. Beyond the limit, the oldest is closed."""
        try:
            self.spares.append(links.begin_accept(self.sock.accept()[0], timeouts.grace()))
        except OSError as e:
            log.info("accept: %s", e)
            time.sleep(_RETRY_S)
        if len(self.spares) > spares.MOST:
            self.spares.pop(0).close()


class KeeperListener:
    """Accepts connections that present this guest's token, and for each epoch only from the node that was chosen for it."""

    def __init__(self, token: bytes, on_keeper: Callable[[KeeperLink], None], on_service: Callable[[socket.socket, Hello], None]) -> None:
        """``on_service`` gets each connection that a keeper makes for a unix service at home (:mod:`mig.agent.resources.services`)."""
        self.token, self.on_keeper, self.on_service = token, on_keeper, on_service
        self.on_confirmations: Callable[[socket.socket, int], None] = lambda connection, epoch: connection.close()
        self.hosts: dict[int, int] = {}
        """The id of the node that has the cell of each epoch."""
        self.moves: dict[int, str] = {}
        """The id of the move that creates, or has created, the cell of each epoch."""
        self.addr, self.port = "", 0
        self._channels: dict[tuple[int, int], socket.socket] = {}
        self._keepers: set[int] = set()
        self._arrived = asyncio.Condition()
        self._tasks = Tasks(None)
        self._strangers = Strangers()
        self._accepting: asyncio.Future[None] | None = None
        self._listener: socket.socket | None = None

    def expect(self, epoch: int, node: int, move: str) -> None:
        """Accept connections for ``epoch`` from the node with this id, if they belong to this move."""
        self.hosts[epoch], self.moves[epoch] = node, move

    def refuse(self, epoch: int) -> None:
        """Accept no more connections for ``epoch``."""
        self.hosts.pop(epoch, None)

    def listen(self, addr: str) -> None:
        """Listen on ``addr``. The first call picks a port; after a change of home's address the same port is used. Raises ``OSError``."""
        if self._listener is not None and listening.covers(self._listener, addr):
            self.addr = addr
            return
        s = listening.open_at(addr, self.port)
        s.setblocking(False)
        self._serve(s, addr)

    def unpark(self, parked: ParkedListener, addr: str) -> None:
        """Take over the sockets that :meth:`park` has left, and :meth:`listen`. Each spare must still present this guest's token."""
        self._serve(parked.sock, addr)
        self.listen(addr)
        while parked.spares:
            self._tasks.spawn(self._await_use(parked.spares.pop()))

    def park(self) -> ParkedListener:
        """Stop accepting, and return the listening socket for the agent's next guest. Raises ``OSError``."""
        assert self._listener is not None and self._accepting is not None
        parked = ParkedListener(self._listener.dup())
        self._accepting.cancel()
        return parked

    def _serve(self, s: socket.socket, addr: str) -> None:
        if self._accepting is not None:
            self._accepting.cancel()
        self._listener, self.addr, self.port = s, addr, s.getsockname()[1]
        self._accepting = self._tasks.spawn(self._accept(s))

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with listener:
            while True:
                try:
                    s, source = await loop.sock_accept(listener)
                except OSError as e:  # out of descriptors
                    log.warning("accept: %s", e)
                    await asyncio.sleep(_RETRY_S)
                    continue
                self._tasks.spawn(self._hello(s, listening.plain(str(source[0]))))

    async def _hello(self, conn: socket.socket, source: str) -> None:
        try:
            s, peer = await links.accept(conn, dead_after=timeouts.grace())
        except links.Resumed:
            log.info("%s has resumed a connection", source)
            return
        except (OSError, TimeoutError) as e:
            self._strangers.say(log, source, f"connections are refused: {e or 'no greeting in time'}")
            return
        try:
            m = await asyncio.wait_for(wire.arecv(s), timeouts.GREETING())
        except (OSError, EOFError, TimeoutError) as e:
            self._strangers.say(log, source, f"connections are refused: {e or 'no greeting in time'}")
            s.close()
            return
        await self._admit(s, peer, m, source)

    async def _await_use(self, spare: socket.socket) -> None:
        with contextlib.ExitStack() as unless_used:
            unless_used.enter_context(spare)
            try:
                _, peer = await asyncio.wait_for(links.authenticate(spare), timeouts.PROOF())
                m = await wire.arecv(spare)
            except (OSError, EOFError, TimeoutError):
                return  # the keeper has had no use for it
            unless_used.pop_all()
        await self._admit(spare, peer, m, peer.name)

    async def _admit(self, s: socket.socket, peer: Peer, m: wire.Map, source: str) -> None:
        try:
            hello = Hello.from_map(m)
            epoch = hello.epoch
            if not hmac.compare_digest(hello.token, self.token):
                raise wire.WireError("wrong token")
            if peer.id != self.hosts.get(epoch):
                raise wire.WireError(f"{peer.name} is not where the guest's cell {epoch} is")
            if hello.mid not in (None, self.moves.get(epoch)):
                raise wire.WireError(f"{peer.name} connects too late: the move {hello.mid} was aborted")
        except (wire.WireError, TypeError) as e:
            self._strangers.say(log, source, f"connections are refused: {e}")
            s.close()
            return
        async with self._arrived:
            if hello.kind == "keeper":
                self._keepers.add(epoch)
                relay_control.hold_next(s)  # exempts it from the input barrier: see keeper_link.INPUT
                self.on_keeper(KeeperLink(s, epoch, hello.boot or ""))
            elif hello.kind == "signals":
                self.on_confirmations(s, epoch)
            elif hello.kind == "service":
                self.on_service(s, hello)
            else:
                self._channels[epoch, -1 if hello.id is None else hello.id] = s
            self._arrived.notify_all()

    async def wait_for(self, epoch: int, ids: list[int]) -> None:
        """Wait until the keeper and the channels ``ids`` of ``epoch`` have connected; raises ``TimeoutError``."""
        async with self._arrived:
            await asyncio.wait_for(
                self._arrived.wait_for(lambda: epoch in self._keepers and all((epoch, i) in self._channels for i in ids)),
                timeouts.CHANNELS(),
            )

    def take(self, epoch: int, external: int) -> socket.socket | None:
        """Hand the connection of one channel over to the caller. Return None if that cell has no proxy for the external."""
        return self._channels.pop((epoch, external), None)

    def drop(self, epoch: int) -> None:
        """Close the channel connections of a cell in which the guest never ran."""
        for k in [k for k in self._channels if k[0] == epoch]:
            self._channels.pop(k).close()
        self._keepers.discard(epoch)

    def close(self) -> None:
        """Stop listening, and close the connections that nobody has taken."""
        self._tasks.cancel()
        for s in self._channels.values():
            s.close()
        self._channels.clear()
