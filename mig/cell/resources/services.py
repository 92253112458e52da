"""Forward the guest's connections to Unix sockets at home (services) through proxy sockets on its host.

See :mod:`mig.homefs.special.service_sockets` for path names, and :mod:`mig.cell.resources.placeholders` for abstract names. Each
connection becomes an external, which follows the guest when it moves.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import os
import socket
import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from mig import losses, timeouts, wire
from mig.cell.guest import Guest
from mig.cell.namespaces.mounts import TOOLBOX
from mig.cell.resources.placeholders import Name, Placeholders, let_reach, names_of
from mig.cell.resources.proxies import Proxies
from mig.channels.sockets import CREDENTIALS
from mig.inspect.sockets import UnixDiag
from mig.kernel import libc, netlink, procfs
from mig.kernel.ready import readable
from mig.messages.cell_queries import Answer, Offer
from mig.messages.home import Notice, Reached
from mig.messages.message import Message
from mig.messages.migration import Taken
from mig.model import External
from mig.tasks import Tasks

log = logging.getLogger(__name__)

_RETRY_S = 1.0
"""Seconds between attempts to bind a placeholder for a name or port that the guest is using itself."""
_POLL_S, _RECONNECT_S = 0.002, 0.2
ServiceId = int | Name
"""Identifies a service: the number under which home offered its socket file, or its abstract name."""
Connect = Callable[..., Awaitable[socket.socket]]
"""A function that opens a connection to the home agent with the given hello fields."""


class Services:
    """The proxy sockets for the services that one guest has looked up. ``root`` is the keeper's mount of home's files."""

    def __init__(self, root: str, connect: Connect, proxies: Proxies, guest: Guest) -> None:
        self._root, self._connect, self._proxies, self._guest = root, connect, proxies, guest
        self._open: dict[ServiceId, tuple[socket.socket, asyncio.Future[Any]]] = {}
        self._datagrams: dict[int, ServiceId] = {}  # by the inode of our socket
        self._named: dict[Name, asyncio.Future[int | None]] = {}  # who serves it; of datagrams: to the id of their external
        self._serving: dict[socket.socket, asyncio.Future[Any]] = {}
        self._taken = Taken()
        self._following = asyncio.Lock()
        self.making = 0
        """Number of connections that the guest has made but that are not externals yet."""
        self._tasks = Tasks()

    async def offer(self, order: Offer, tell: Callable[[Message], Awaitable[None]]) -> None:
        """Create, replace or remove the proxy socket that ``order`` names, and report the result to home."""
        number, kind = order.number, order.kind
        if number in self._open:
            s, serving = self._open.pop(number)
            serving.cancel()
            s.close()
        try:
            if kind:
                await self._bind(number, kind)
        except (OSError, RuntimeError) as e:  # the latter: no thread
            what = f"its host could not make a unix socket of home's reachable ({e}), so it may have taken that service for stopped"
            await tell(Notice(kind="connection", text=f"{what}; {losses.RUN_AGAIN}", prints=True))
            kind = -1
        await tell(Answer(id=order.id, on=kind >= 0))

    async def _bind(self, number: int, kind: int) -> None:
        with netlink.within(self._guest.pid):  # a dump there finds only sockets that were made there
            s = socket.socket(socket.AF_UNIX, kind | socket.SOCK_NONBLOCK)
        try:
            await _in_new_thread(lambda: self._bind_in_toolbox(s, number))
            let_reach(s)
        except Exception:
            s.close()
            raise
        self._open[number] = s, self._serve(s, number)

    def follow(self, placeholders: Placeholders, taken: Taken) -> None:
        """Update the placeholders to match ``taken``, retrying until all are bound, and serve those that accept connections."""
        self._taken = taken
        self._tasks.supervise(partial(self._follow, placeholders, taken))

    async def _follow(self, placeholders: Placeholders, taken: Taken) -> None:
        with contextlib.suppress(FileNotFoundError):  # the cell has ended
            while self._taken is taken and not await self._have(placeholders, taken):
                await asyncio.sleep(_RETRY_S)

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

    def _serve(self, s: socket.socket, service: ServiceId) -> asyncio.Future[Any]:
        if s.type == socket.SOCK_DGRAM:
            self._datagrams[os.fstat(s.fileno()).st_ino] = service
        serve = self._forward_datagrams if s.type == socket.SOCK_DGRAM else self._accept
        serving = self._serving[s] = self._tasks.spawn(serve(s, service))
        serving.add_done_callback(lambda _: self._serving.pop(s, None))
        return serving

    async def finish(self) -> None:
        """Wait until the last connections and datagrams of the exited guest belong to externals. Reports a timeout as a loss."""
        deadline = time.monotonic() + timeouts.AGENT()
        while self.making or readable(*(s for s in self._serving if s.fileno() >= 0), seconds=0):
            if time.monotonic() > deadline:
                losses.report("its last connection to a unix socket at home was not made in time, so what it has sent there may be lost")
                return
            await asyncio.sleep(_POLL_S)

    def _bind_in_toolbox(self, s: socket.socket, number: int) -> None:
        """Bind ``s`` by a relative name, since the full path may exceed ``sun_path``. Needs its own thread, whose directory it changes."""
        libc.unshare(libc.CLONE_FS)
        os.chdir(self._root + TOOLBOX)
        s.bind(str(number))

    async def _accept(self, listener: socket.socket, service: ServiceId) -> None:
        while True:
            await _readable(listener)
            try:
                s, _ = listener.accept()
            except (BlockingIOError, ConnectionError):
                continue
            except OSError as e:  # a shortage; the connection stays in the backlog
                log.warning("accept: %s", e)
                await asyncio.sleep(_RETRY_S)
            else:
                self.making += 1
                self._tasks.spawn(self._connected(s, service))

    async def _connected(self, s: socket.socket, service: ServiceId) -> None:
        """Forward a connection that the guest has just made to the service at home."""
        try:
            guests = 0
            _, uid, _ = CREDENTIALS.unpack(s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
            # The connection was made in the guest's network. Once that process has exited, no move needs the guest's end.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError), contextlib.closing(UnixDiag(self._guest.pid)) as diag:
                _, guests = diag.ask(os.fstat(s.fileno()).st_ino)
            await self._adopt(s, service, uid, f"socket:[{guests}]")
        except Exception:  # else the guest would wait for ever
            s.close()
            raise
        finally:
            self.making -= 1

    async def _forward_datagrams(self, s: socket.socket, service: ServiceId) -> int | None:
        """Forward the guest's datagrams to a service, all with the first sender's UID. Returns like :meth:`_adopt`."""
        await _readable(s)
        _, ancillary, _, sender = s.recvmsg(1, socket.CMSG_SPACE(CREDENTIALS.size), socket.MSG_PEEK)
        s.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 0)
        self._open.pop(service, None)  # it ends with the service
        return await self._adopt(s, service, CREDENTIALS.unpack(ancillary[0][2])[1], "", bound=bool(sender))

    async def claim_datagrams(self) -> None:
        """Before a move or checkpoint, turn each guest socket that is connected to a datagram proxy into an external of its own."""
        if not self._datagrams:
            return
        known = self._proxies.keys()
        found: dict[str, tuple[ServiceId, int]] = {}
        with contextlib.closing(UnixDiag(self._guest.pid)) as diag:
            for pid in self._guest.pids():
                with contextlib.suppress(ProcessLookupError):
                    for d in procfs.descriptors(pid).values():
                        if d.target.startswith("socket:[") and d.target not in known:
                            _, to = diag.ask(int(d.target[len("socket:[") : -1]))
                            if to in self._datagrams:
                                found[d.target] = self._datagrams[to], procfs.status(pid).uids[1]
        for key, (service, uid) in found.items():
            await self._adopt(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM), service, uid, key)

    async def _connect_home(self, **hello: object) -> socket.socket:
        """Connect to the agent, with retries while that is short of descriptors. The guest would read a failure as an empty reply."""
        deadline = time.monotonic() + timeouts.AGENT() / 2  # within the timeout of finish()
        while True:
            try:
                return await self._connect(**hello)
            except (OSError, EOFError):
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(_RECONNECT_S)

    async def _adopt(self, end: socket.socket, service: ServiceId, uid: int, key: str, *, bound: bool = False) -> int | None:
        """Connect ``end`` to the service as user ``uid`` and return the new external's ID. On failure, close ``end`` and return None.

        ``bound`` says whether the guest's datagram socket has a name.
        """
        named = {"name": service.name} if isinstance(service, Name) else {"number": service}
        connection = None
        try:
            connection = await self._connect_home(kind="service", **named, type=int(end.type), uid=uid, named=bound or None)
            reached = Reached.from_map(await wire.arecv(connection))
        except (OSError, EOFError, TimeoutError) as e:
            log.warning("user %d's connection to unix socket %s of home is refused there: %s", uid, service, e or type(e).__name__)
            if connection is not None:
                connection.close()
            else:  # home reports only the connections that it has heard of
                what = f"its connection to a unix socket did not reach home ({e!r}), so what it has sent is lost"
                self._guest.warnings.append(f"{what}; {losses.RUN_AGAIN}")
            if _refuse_writes(end):
                losses.report("it has sent data to a unix socket at home that could not be reached")
            end.close()
            return None
        external = External(reached.id, "socket", key, "rw", type=int(end.type), is_log=bool(reached.is_log))
        self._proxies.adopt(external, end, connection, self._guest)
        return reached.id

    def close(self) -> None:
        """Close the proxy sockets. Established connections stay open."""
        self._tasks.cancel()
        for s, _ in self._open.values():
            s.close()
        self._open.clear()


def _refuse_writes(end: socket.socket) -> bool:
    """Make the guest's further writes to ``end`` fail with EPIPE, and return whether it has written already."""
    try:
        end.shutdown(socket.SHUT_RD)
        return bool(end.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except (BlockingIOError, ConnectionError):
        return False


async def _readable(s: socket.socket) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(fd := s.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(fd)


async def _in_new_thread(work: Callable[[], None]) -> None:
    """Run ``work``, which may block on home, in a new daemon thread."""
    done: concurrent.futures.Future[None] = concurrent.futures.Future()

    def run() -> None:
        try:
            work()
            done.set_result(None)
        except BaseException as e:
            done.set_exception(e)

    threading.Thread(target=run, name="bind", daemon=True).start()
    await asyncio.wrap_future(done)
