"""On the guest's host, in the place of each unix socket of a service at home: a socket of ours
(:mod:`mig.homefs.special.service_sockets`; for
abstract names :mod:`mig.cell.resources.placeholders`).

A connection that the guest makes to it becomes one of the externals, which go where the guest goes.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import os
import socket
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from mig import wire
from mig.cell.guest import Guest
from mig.cell.namespaces.mounts import TOOLBOX
from mig.cell.resources.placeholders import Name, Placeholders, let_reach, names_of
from mig.cell.resources.proxies import Proxies
from mig.channels.sockets import CREDENTIALS
from mig.inspect.sockets import UnixDiag
from mig.kernel import libc, netlink, procfs
from mig.messages.home import Answer, Offer, Reached
from mig.messages.message import Message
from mig.messages.migration import Taken
from mig.model import External
from mig.tasks import Tasks

log = logging.getLogger(__name__)

_AGAIN_S = 1.0
"""Seconds until a name or port of home's that the guest has is tried again."""
Which = int | Name
"""A service: the number under which its file was offered, or its abstract name."""
Connect = Callable[..., Awaitable[socket.socket]]
"""A connection to the home agent that begins with these words."""


class Services:
    """Those that one guest has looked up; ``root``: where home's files are mounted for us."""

    def __init__(self, root: str, connect: Connect, proxies: Proxies, guest: Guest) -> None:
        self._root, self._connect, self._proxies, self._guest = root, connect, proxies, guest
        self._open: dict[Which, tuple[socket.socket, asyncio.Future[Any]]] = {}
        self._datagrams: dict[int, Which] = {}  # by the inode of our socket
        self._named: dict[Name, asyncio.Future[int | None]] = {}  # who serves it; of datagrams: to the id of their external
        self._taken = Taken()
        self._following = asyncio.Lock()
        self.making = 0
        """Connections that the guest has and that are not externals yet."""
        self._tasks = Tasks()

    async def offer(self, order: Offer, tell: Callable[[Message], Awaitable[None]]) -> None:
        """Have a socket at that name, or none any more."""
        number, kind = order.number, order.kind
        if number in self._open:
            s, serving = self._open.pop(number)
            serving.cancel()
            s.close()
        try:
            if kind:
                await self._bind(number, kind)
        except OSError as e:
            log.warning("the guest cannot connect to unix socket %d of home: %s", number, e)
            kind = -1
        await tell(Answer(id=order.id, on=kind >= 0))

    async def _bind(self, number: int, kind: int) -> None:
        with netlink.within(self._guest.pid):  # a dump there finds only sockets that were made there
            s = socket.socket(socket.AF_UNIX, kind | socket.SOCK_NONBLOCK)
        try:
            await _beside(lambda: self._bind_there(s, number))
            let_reach(s)
        except OSError:
            s.close()
            raise
        self._open[number] = s, self._serve(s, number)

    async def follow(self, placeholders: Placeholders, taken: Taken) -> None:
        """Have sockets in the place of these, and serve those to which the guest can connect."""
        self._taken = taken
        with contextlib.suppress(FileNotFoundError):  # the cell has ended
            while self._taken is taken and not await self._have(placeholders, taken):
                await asyncio.sleep(_AGAIN_S)

    async def _have(self, placeholders: Placeholders, taken: Taken) -> bool:
        async with self._following:
            for name in self._named.keys() - names_of(taken):
                serving = self._named.pop(name)
                serving.cancel()
                await asyncio.wait([serving])  # the loop has to forget the descriptor before another socket gets its number
                if not serving.cancelled() and not serving.exception() and (made := serving.result()):
                    self._proxies.hang_up(made)
            whole = placeholders.have(taken)
            for name, s in placeholders.names.items():
                if name.answers and name not in self._named:
                    self._named[name] = self._serve(s, name)
            return whole

    def _serve(self, s: socket.socket, which: Which) -> asyncio.Future[Any]:
        if s.type != socket.SOCK_DGRAM:
            return self._tasks.spawn(self._accept(s, which))
        self._datagrams[os.fstat(s.fileno()).st_ino] = which
        return self._tasks.spawn(self._pass_on(s, which))

    def _bind_there(self, s: socket.socket, number: int) -> None:
        """In a thread with a working directory of its own: the path may be longer than a socket's name."""
        libc.unshare(libc.CLONE_FS)
        os.chdir(self._root + TOOLBOX)
        s.bind(str(number))

    async def _accept(self, listener: socket.socket, which: Which) -> None:
        while True:
            await _readable(listener)
            with contextlib.suppress(BlockingIOError, ConnectionError):
                s, _ = listener.accept()
                self._tasks.spawn(self._connected(s, which))

    async def _connected(self, s: socket.socket, which: Which) -> None:
        """The guest has connected to a service."""
        self.making += 1
        try:
            _, uid, _ = CREDENTIALS.unpack(s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
            with contextlib.closing(UnixDiag(self._guest.pid)) as diag:  # in whose network the connection was made
                _, guests = diag.ask(os.fstat(s.fileno()).st_ino)
            await self._adopt(s, which, uid, f"socket:[{guests}]")
        finally:
            self.making -= 1

    async def _pass_on(self, s: socket.socket, which: Which) -> int | None:
        """The guest's datagrams, all of them as those of who sends the first; returns as :meth:`_adopt`."""
        await _readable(s)
        _, ancillary, _, sender = s.recvmsg(1, socket.CMSG_SPACE(CREDENTIALS.size), socket.MSG_PEEK)
        s.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 0)
        self._open.pop(which, None)  # it ends with the service
        return await self._adopt(s, which, CREDENTIALS.unpack(ancillary[0][2])[1], "", bound=bool(sender))

    async def claim_datagrams(self) -> None:
        """The guest is about to move on: each of its sockets that sends to one of ours becomes an external of its own."""
        if not self._datagrams:
            return
        known = self._proxies.keys()
        found: dict[str, tuple[Which, int]] = {}
        with contextlib.closing(UnixDiag(self._guest.pid)) as diag:
            for pid in self._guest.pids():
                with contextlib.suppress(ProcessLookupError):
                    for d in procfs.descriptors(pid).values():
                        if d.target.startswith("socket:[") and d.target not in known:
                            _, to = diag.ask(int(d.target[len("socket:[") : -1]))
                            if to in self._datagrams:
                                found[d.target] = self._datagrams[to], procfs.status(pid).uids[1]
        for key, (which, uid) in found.items():
            await self._adopt(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM), which, uid, key)

    async def _adopt(self, end: socket.socket, which: Which, uid: int, key: str, *, bound: bool = False) -> int | None:
        """Join ``end`` with the service, as this user; returns the id of that external.  Where that fails it is closed.

        ``bound``: whether the guest's datagram socket has a name.
        """
        named = {"name": which.name} if isinstance(which, Name) else {"number": which}
        connection = None
        try:
            connection = await self._connect(kind="service", **named, type=int(end.type), uid=uid, named=bound or None)
            made = Reached.from_map(await wire.arecv(connection)).id
        except (OSError, EOFError, TimeoutError) as e:
            log.warning("user %d's connection to unix socket %s of home is refused there: %s", uid, which, e or type(e).__name__)
            if connection is not None:
                connection.close()
            end.close()
            return None
        self._proxies.adopt(External(made, "socket", key, "rw", type=int(end.type)), end, connection, self._guest)
        return made

    def close(self) -> None:
        """Offer nothing any more; connections stay."""
        self._tasks.cancel()
        for s, _ in self._open.values():
            s.close()
        self._open.clear()


async def _readable(s: socket.socket) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(fd := s.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(fd)


async def _beside(work: Callable[[], None]) -> None:
    """Do something that waits for home, in a thread of its own."""
    done: concurrent.futures.Future[None] = concurrent.futures.Future()

    def run() -> None:
        try:
            work()
            done.set_result(None)
        except BaseException as e:
            done.set_exception(e)

    threading.Thread(target=run, name="bind", daemon=True).start()
    await asyncio.wrap_future(done)
