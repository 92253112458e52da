"""The gate between the public control socket and libzmq's ROUTER, which listens where only root can connect.

libzmq limits only single frames: it buffers a message of any number of frames, and accepts any number of connections, before the
application learns of either.  The gate enforces the quotas (:mod:`.limits`) and relays the bytes.  It replaces the identity in a client's
READY command by one that is never used again, so the identity of a message tells whose it is, and no client can get another's answers.

It has a thread and a loop of its own: a client that gets no greeting within seconds takes omdiscd for stopped, and the main loop may be
busy for longer.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import logging
import os
import resource
import socket
import struct
import threading
from collections.abc import Callable
from pathlib import Path

from mig import eventloop, wire
from mig.errors import BadInput, MigError
from mig.os_errors import failure
from mig.records import record
from mig.tasks import Tasks
from omdiscd.requests import limits, zmtp
from omdiscd.requests.limits import MAX_REQUEST, OverLimit, Quota

log = logging.getLogger(__name__)

BACKLOG = 4096
LINGER_S = 0.5
"""How long answers are still delivered when the socket is closed."""
_SILENT_S = 30.0
"""Seconds after which a client that has made no request is named in the log."""
_DESCRIPTORS = 3
"""Descriptors per connection: the client's, and both ends of the connection to the ROUTER."""
_SPARE_DESCRIPTORS = 32
"""Descriptors left spare for what other threads open before libzmq has accepted a connection."""
_MAX_COMMAND = 1024
_FRAME_COST = 32
"""Bytes that a frame counts beyond its body: libzmq needs memory for empty ones too."""
_CHUNK = 64 << 10
_CREDENTIALS = struct.Struct("=iII")


@record(frozen=True)
class Caller:
    """The credentials of a control socket client, from SO_PEERCRED."""

    uid: int
    gid: int
    pid: int


class ClientGone(Exception):
    """An answer cannot be delivered.  No ``OSError``, which handlers take for a failure of their own work."""


class Gate:
    """The proxy that accepts clients on ``path`` and relays them to ``router``. ``report`` and ``ended`` are called in its thread."""

    def __init__(
        self, path: Path, router: Path, request_bytes: Quota, report: Callable[[Caller, str], None], ended: Callable[[Link], None]
    ) -> None:
        self.links: dict[bytes, Link] = {}
        """The open connections by ZeroMQ identity. Any thread may look one up."""
        self.request_bytes, self.report = request_bytes, report
        self.answer_bytes = Quota("user", "bytes of unread answers", limits.USER_ANSWER_BYTES)
        self._connections = Quota("user", "connections", limits.USER_CONNECTIONS)
        self._connections.total = min(self._connections.total, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2 // _DESCRIPTORS)
        self._path, self._router, self._ended = path, router, ended
        self._numbers = itertools.count()
        self._tasks = Tasks()
        self._serving: set[asyncio.Future[None]] = set()
        self._closing = asyncio.Event()
        self._accept_failed = False
        path.unlink(missing_ok=True)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._listener.bind(os.fspath(path))
        os.chmod(path, 0o666)  # whom a request may touch is judged by the caller's user id
        self._listener.listen(BACKLOG)
        self.loop = eventloop.new()
        self._thread = threading.Thread(target=lambda: self.loop.run_until_complete(self._run()), name="control", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Deliver what the ROUTER has sent, end all connections and remove the socket; after the ROUTER is closed."""
        self.loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()
        self.loop.close()
        self._path.unlink(missing_ok=True)

    async def _run(self) -> None:
        self._listen()
        await self._closing.wait()
        self.loop.remove_reader(self._listener)
        self._listener.close()
        if self._serving:
            await asyncio.wait(self._serving, timeout=LINGER_S)
        for link in self.links.values():
            link.cut()
        await asyncio.gather(*self._serving, return_exceptions=True)

    def _listen(self) -> None:
        if not self._closing.is_set():
            self.loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        try:
            client, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as e:
            if not self._accept_failed:
                log.warning("the control socket: accept: %s", e)
            self._accept_failed = True
            self.loop.remove_reader(self._listener)
            self.loop.call_later(0.1, self._listen)
            return
        self._accept_failed = False
        client.setblocking(False)
        pid, uid, gid = _CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        caller = Caller(uid, gid, pid)
        try:
            router = self._admit(uid)
        except ConnectionRefusedError:  # we are closing
            client.close()
        except OverLimit as e:
            self._refuse(client, caller, e)
        except OSError as e:
            self._refuse(client, caller, failure("omdiscd of this node could not take the connection", e, "nothing was done"))
        else:
            link = Link(self, b"%d" % next(self._numbers), caller, client, router)
            self.links[link.identity] = link
            task = self._tasks.spawn(self._serve(link))
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)

    def _admit(self, uid: int) -> socket.socket:
        """Open a connection to the ROUTER, and count it against the quota of ``uid``."""
        with contextlib.ExitStack() as undo:
            self._connections.take(uid)
            undo.callback(self._connections.release, uid)
            # libzmq aborts the process if its accept fails with EMFILE, and it may not have accepted the other links yet
            if _open_descriptors() + len(self.links) + _SPARE_DESCRIPTORS > resource.getrlimit(resource.RLIMIT_NOFILE)[0]:
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            router = undo.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            router.connect(os.fspath(self._router))
            undo.pop_all()
        return router

    def _refuse(self, client: socket.socket, caller: Caller, error: MigError) -> None:
        self.report(caller, error.message)
        with client, contextlib.suppress(OSError):  # it has left
            client.sendall(zmtp.GREETING + zmtp.ready(b"ROUTER", b"") + _refusal(error))

    async def _serve(self, link: Link) -> None:
        try:
            await link.relay()
        finally:
            del self.links[link.identity]
            self._connections.release(link.caller.uid)
            self._ended(link)


class Link:
    """One client's connection.  :meth:`received`, :meth:`answering` and :meth:`cut` are for any thread."""

    def __init__(self, gate: Gate, identity: bytes, caller: Caller, client: socket.socket, router: socket.socket) -> None:
        self.identity, self.caller = identity, caller
        self._gate, self._loop, self._client, self._router = gate, gate.loop, client, router
        self._greeted, self._received, self._end = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._writing = asyncio.Lock()  # held for a whole frame to the client
        self._asked = False
        self._lock = threading.Lock()  # for the next three
        self._request_bytes = self._answer_bytes = 0
        self._gone = False

    def received(self) -> None:
        """Release the quota of the request that the ROUTER has just delivered, and let the next request pass."""
        with self._lock:
            self._gate.request_bytes.release(self.caller.uid, self._request_bytes)
            self._request_bytes = 0
        self._loop.call_soon_threadsafe(self._received.set)

    def answering(self, size: int) -> None:
        """Count an answer until it is written.  Raises :class:`ClientGone`, also when the user's quota of unread answers is used up."""
        try:
            with self._lock:
                if self._gone:
                    raise ClientGone("its connection has ended")
                self._gate.answer_bytes.take(self.caller.uid, size + _FRAME_COST)
                self._answer_bytes += size + _FRAME_COST
        except OverLimit as e:
            self.cut()
            raise ClientGone(str(e)) from e

    def cut(self) -> None:
        """End the connection and drop what is unsent."""
        with self._lock:
            self._gone = True
            self._gate.request_bytes.release(self.caller.uid, self._request_bytes)
            self._gate.answer_bytes.release(self.caller.uid, self._answer_bytes)
            self._request_bytes = self._answer_bytes = 0
        self._loop.call_soon_threadsafe(self._end.set)

    async def relay(self) -> None:
        """Relay bytes in both directions until either side closes or :meth:`cut` is called."""
        timer = self._loop.call_later(_SILENT_S, self._if_silent, f"it has been on the control socket for {_SILENT_S:.0f} s")
        tasks = [asyncio.ensure_future(part) for part in (self._inward(), self._outward(), self._end.wait())]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        timer.cancel()
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        self.cut()
        self._client.close()
        self._router.close()
        self._if_silent("it left the control socket, or was sent away,")
        for result in results:
            if isinstance(result, Exception) and not isinstance(result, (EOFError, OSError, ClientGone, zmtp.ProtocolError)):
                raise result

    def _if_silent(self, what: str) -> None:
        if not self._asked:
            self._gate.report(self.caller, f"{what} without a request")

    async def _inward(self) -> None:
        greeting = b""
        while len(greeting) < len(zmtp.GREETING):  # piece by piece: each side waits for the other's version
            piece = await self._piece(self._client, len(zmtp.GREETING) - len(greeting))
            greeting += piece
            zmtp.check_greeting(greeting)
            await self._loop.sock_sendall(self._router, piece)
        kind = zmtp.socket_type(await self._command(*await zmtp.header(self._client)))
        await self._loop.sock_sendall(self._router, zmtp.ready(kind, self.identity))
        await self._greeted.wait()
        try:
            while True:
                await self._request()
        except (BadInput, OverLimit) as e:
            self._asked = True
            self._gate.report(self.caller, e.message)
            self._client.shutdown(socket.SHUT_RD)  # a client that is still writing goes on to read
            async with self._writing:
                await self._loop.sock_sendall(self._client, _refusal(e))

    async def _request(self) -> None:
        """Pass one message and wait until it has left the ROUTER.  Raises before it reads what exceeds a limit."""
        size = 0
        self._received.clear()
        while True:
            await asyncio.sleep(0)  # a socket that always has data would never yield to the loop
            head, length = await zmtp.header(self._client)
            if head[0] & zmtp.COMMAND:
                if zmtp.is_heartbeat(command := await self._command(head, length)):  # libzmq would queue some others uncounted
                    await self._loop.sock_sendall(self._router, head + command)
                continue
            if size + length > MAX_REQUEST:
                raise BadInput(f"the request is larger than omdiscd's limit of {MAX_REQUEST} bytes; it was not carried out")
            with self._lock:
                self._gate.request_bytes.take(self.caller.uid, length + _FRAME_COST)
                self._request_bytes += length + _FRAME_COST
            await self._loop.sock_sendall(self._router, head + await wire.arecv_exact(self._client, length))
            if not head[0] & zmtp.MORE:
                break
            size += 2 + length  # with its header, so that empty frames count
        self._asked = True
        await self._received.wait()

    async def _command(self, head: bytes, length: int) -> bytes:
        if head[0] & (zmtp.COMMAND | zmtp.MORE) != zmtp.COMMAND or length > _MAX_COMMAND:
            raise zmtp.ProtocolError("not a command")
        return bytes(await wire.arecv_exact(self._client, length))

    async def _outward(self) -> None:
        await self._copy(b"", len(zmtp.GREETING))
        while True:
            head, length = await zmtp.header(self._router)
            async with self._writing:
                await self._copy(head, length)
            self._greeted.set()  # the first frame is READY
            with self._lock:
                if not head[0] & zmtp.COMMAND and not self._gone:
                    self._gate.answer_bytes.release(self.caller.uid, length + _FRAME_COST)
                    self._answer_bytes -= length + _FRAME_COST

    async def _copy(self, head: bytes, length: int) -> None:
        """Write ``head`` and the ROUTER's next ``length`` bytes to the client."""
        while head or length:
            piece = await self._piece(self._router, min(length, _CHUNK)) if length else b""
            with contextlib.suppress(ConnectionError):  # it has left; what it asked before is still served
                await self._loop.sock_sendall(self._client, head + piece)
            head, length = b"", length - len(piece)
            await asyncio.sleep(0)

    async def _piece(self, sock: socket.socket, most: int) -> bytes:
        if not (piece := await self._loop.sock_recv(sock, most)):
            raise EOFError
        return piece


def _open_descriptors() -> int:
    return os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))  # the size is their number since Linux 6.2


def _refusal(error: MigError) -> bytes:
    """Build the last frame for a connection that is closed at a limit. It has no ``id``, because no request was read."""
    return zmtp.frame(wire.dumps({"v": wire.VERSION, "id": None, "more": False, "ok": False, "error": error.to_wire()}))
