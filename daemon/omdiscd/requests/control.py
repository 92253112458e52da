"""The control socket: a unix socket for ZeroMQ DEALERs (:mod:`.zmtp`), one msgpack map a message (:mod:`mig.messages.control`).

Who asks is known from the kernel (SO_PEERCRED), and each user has quotas (:mod:`.limits`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import socket
import struct
import threading
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from mig import wire
from mig.errors import BadInput, MigError
from mig.messages.message import M
from mig.records import dataclass
from mig.tasks import Tasks
from mig.trust.strangers import Strangers
from mig.unforeseen import failure, shortage
from omdiscd.requests import limits, zmtp
from omdiscd.requests.limits import OverLimit, Quota
from omdiscd.requests.zmtp import ClientGone

log = logging.getLogger(__name__)

_BACKLOG = 4096
_SILENT_S = 30.0
"""Seconds after which a client that has made no request is named in the log."""
_CREDENTIALS = struct.Struct("=iII")


@dataclass(frozen=True)
class Caller:
    """Who asks."""

    uid: int
    gid: int
    pid: int


class Client:
    """A connection, and the requests on it that end with it."""

    def __init__(self, connection: zmtp.Connection) -> None:
        self.connection = connection
        self.streams: set[asyncio.Task[Any]] = set()
        self.gone = False


class Call:
    """One request and the way back."""

    def __init__(self, client: Client | None, request: wire.Map, caller: Caller) -> None:
        self._client, self.request, self.caller = client, request, caller

    def end_with_client(self) -> None:
        """Cancel the current task when the client disconnects; other requests run on.  Raises :class:`ClientGone` if it has."""
        task = asyncio.current_task()
        if self._client is None or self._client.gone or task is None:
            raise ClientGone("its connection has ended")
        self._client.streams.add(task)
        task.add_done_callback(self._client.streams.discard)

    def read(self, kind: type[M]) -> M:
        """The request; raises :class:`BadInput` where something in it is missing or of another type."""
        try:
            return kind.from_map(self.request)
        except TypeError as e:
            raise BadInput(f"not a request: {e}") from None

    async def item(self, **result: Any) -> None:
        """Progress, or an item of a stream.  Raises :class:`ClientGone` when the client is gone."""
        await self._say(more=True, ok=True, **result)

    async def finish(self, result: Mapping[str, Any]) -> None:
        """The answer."""
        await self._say(more=False, ok=True, **result)

    async def fail(self, error: MigError) -> None:
        """The answer, when it failed."""
        await self._say(more=False, ok=False, error=error.to_wire())

    async def _say(self, /, **words: Any) -> None:
        """An answer with a name that is the protocol's own (``more``, ``ok``) is a ``TypeError`` of who calls this."""
        if self._client is None:
            raise ClientGone("it has no connection")
        self._client.connection.send(wire.dumps({"v": wire.VERSION, "id": self.request.get("id")} | words))


Handler = Callable[[Call], Awaitable[Mapping[str, Any]]]


class Control:
    """Serves ``handlers`` (by op) on ``path``; open to all users, each handler judges its caller."""

    def __init__(self, path: Path, handlers: dict[str, Handler]) -> None:
        self.path, self.handlers = path, handlers
        self._connections = Quota("user", "connections", limits.USER_CONNECTIONS)
        self._requests = Quota("user", "unanswered requests", limits.USER_REQUESTS)
        self._request_bytes = Quota("user", "bytes of unanswered requests", limits.USER_REQUEST_BYTES)
        self._answer_bytes = Quota("user", "bytes of unread answers", limits.USER_ANSWER_BYTES)
        self._listener: socket.socket | None = None
        self._closed = threading.Event()
        self._strangers = Strangers()
        self._tasks = Tasks()

    def start(self) -> None:
        """Bind, replacing what a dead predecessor left."""
        self._connections.total = min(self._connections.total, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2)
        self.path.unlink(missing_ok=True)
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(os.fspath(self.path))
        os.chmod(self.path, 0o666)  # whom a request may touch is judged by the caller's user id
        self._listener.listen(_BACKLOG)

    async def run(self) -> None:
        """Serve until cancelled."""
        assert self._listener is not None
        accepting = threading.Thread(target=self._accept, args=(self._listener, asyncio.get_running_loop()), name="control", daemon=True)
        accepting.start()
        try:
            await asyncio.Event().wait()
        finally:
            self._closed.set()
            if self._listener.fileno() >= 0:
                self._listener.shutdown(socket.SHUT_RDWR)
            accepting.join()

    def close(self) -> None:
        """End all requests and connections, and remove the socket; after :meth:`run` has ended."""
        self._tasks.cancel()
        if self._listener is not None:
            self._listener.close()
        self.path.unlink(missing_ok=True)

    def _accept(self, listener: socket.socket, loop: asyncio.AbstractEventLoop) -> None:
        """In a thread: a client that gets no greeting within seconds takes omdiscd for stopped, and the loop may be busy for longer."""
        while not self._closed.is_set():
            try:
                s, _ = listener.accept()
            except OSError as e:
                if not self._closed.wait(0.1):
                    self._strangers.say(log, "the control socket", f"accept: {e}")
                continue
            s.setblocking(False)
            pid, uid, gid = _CREDENTIALS.unpack(s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
            caller = Caller(uid, gid, pid)
            try:
                self._connections.take(uid)
            except OverLimit as e:
                self._log(caller, e.message)
                with s, contextlib.suppress(OSError):
                    s.sendall(zmtp.WELCOME + zmtp.frame(_refusal(e)))
                continue
            with contextlib.suppress(OSError):  # it has left: its reader finds that out
                s.sendall(zmtp.WELCOME)
            loop.call_soon_threadsafe(self._welcomed, s, caller)

    def _welcomed(self, s: socket.socket, caller: Caller) -> None:
        client = Client(zmtp.Connection(s, caller.uid, self._request_bytes, self._answer_bytes))

        def ended(_: object) -> None:
            client.gone = True
            client.connection.close()
            self._connections.release(caller.uid)
            for task in client.streams:
                task.cancel()

        self._tasks.spawn(self._read(client, caller)).add_done_callback(ended)

    async def _read(self, client: Client, caller: Caller) -> None:
        silent = f"it has been on the control socket for {_SILENT_S:.0f} s without a request"
        timer = asyncio.get_running_loop().call_later(_SILENT_S, self._log, caller, silent)
        try:
            await client.connection.greeted()
            while True:
                body = await client.connection.receive()
                timer.cancel()
                self._tasks.spawn(self._serve(Call(client, {}, caller), body))
        except MigError as e:  # over a limit, in the middle of a message
            self._log(caller, e.message)
            with contextlib.suppress(ClientGone):
                client.connection.send(_refusal(e))
        except (EOFError, OSError, ClientGone):
            if not timer.cancelled():
                self._log(caller, "it left the control socket, or was sent away, without a request")
        finally:
            timer.cancel()

    def _log(self, caller: Caller, what: str) -> None:
        self._strangers.say(log, f"process {caller.pid} of user {caller.uid}", what)

    async def _serve(self, call: Call, body: bytes) -> None:
        caller = call.caller
        try:
            try:
                handler = self._handler(call, body)
                with self._requests.held(caller.uid), self._request_bytes.held(caller.uid, len(body)):
                    await call.finish(await handler(call))
            except MigError as e:
                if isinstance(e, OverLimit):
                    self._log(caller, e.message)
                await call.fail(e)
            except ClientGone:
                raise
            except Exception as e:
                log.exception("request %s of process %d failed", call.request.get("op"), caller.pid)
                unknown = MigError(f"omdiscd failed: {type(e).__name__}: {e}", hint="its log has the details")
                await call.fail(failure("omdiscd of this node could not do it", e, "mosps shows what runs") if shortage(e) else unknown)
        except ClientGone as e:
            log.debug("process %d is gone: %s", caller.pid, e)

    def _handler(self, call: Call, body: bytes) -> Handler:
        """Read the request into ``call``; raises :class:`BadInput` when it is not one of ours."""
        try:
            call.request = wire.unpack(body)
        except wire.WireError as e:
            self._log(call.caller, f"what it sends is no request: {e}")
            raise BadInput(f"not a request: {e}") from None
        v, op = call.request.get("v"), call.request.get("op")
        if not isinstance(v, int) or not wire.OLDEST <= v <= wire.VERSION:
            raise BadInput(f"this omdiscd speaks version {wire.VERSION} of the control protocol, the request is of version {v}")
        if not isinstance(op, str) or op not in self.handlers:
            raise BadInput(f"omdiscd knows no operation {op!r}", hint="known: " + ", ".join(sorted(self.handlers)))
        return self.handlers[op]


def _refusal(error: MigError) -> bytes:
    """The last message on a connection that is closed for a limit; it has no ``id``, because no request was read."""
    return wire.dumps({"v": wire.VERSION, "id": None, "more": False, "ok": False, "error": error.to_wire()})
