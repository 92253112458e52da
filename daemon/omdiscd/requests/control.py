"""The control socket: a ZeroMQ ROUTER, one msgpack map a message (:mod:`mig.messages.control`).

Clients reach it through a gate (:mod:`.gate`), which knows from the kernel who asks (SO_PEERCRED); each user has quotas (:mod:`.limits`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import zmq
import zmq.asyncio

from mig import wire
from mig.errors import BadInput, MigError
from mig.messages.message import Message
from mig.os_errors import failure, shortage
from mig.tasks import Tasks
from mig.trust.rejected_peers import Strangers
from omdiscd.requests import limits
from omdiscd.requests.gate import BACKLOG, LINGER_S, ClientGone, Gate, Link
from omdiscd.requests.gate import Caller as Caller
from omdiscd.requests.limits import OverLimit, Quota

log = logging.getLogger(__name__)


class Client:
    """A connection, and the requests on it that end with it."""

    def __init__(self, router: zmq.asyncio.Socket, link: Link) -> None:
        self._router, self._link = router, link
        self.streams: set[asyncio.Task[Any]] = set()
        self.gone = False

    async def send(self, body: bytes) -> None:
        """Queue an answer; never waits.  Raises :class:`ClientGone`."""
        self._link.answering(len(body))
        try:
            await self._router.send_multipart([self._link.identity, body], zmq.DONTWAIT)
        except zmq.ZMQError as e:
            self._link.cut()
            raise ClientGone(str(e)) from e


class Call:
    """One request on the control socket, with its caller and the means to answer it."""

    def __init__(self, client: Client | None, request: wire.Map, caller: Caller) -> None:
        self._client, self.request, self.caller = client, request, caller

    def end_with_client(self) -> None:
        """Cancel the current task when the client disconnects; other requests run on.  Raises :class:`ClientGone` if it has."""
        task = asyncio.current_task()
        if self._client is None or self._client.gone or task is None:
            raise ClientGone("its connection has ended")
        self._client.streams.add(task)
        task.add_done_callback(self._client.streams.discard)

    def read[M: Message](self, kind: type[M]) -> M:
        """Decode the request as ``kind``. Raises :class:`BadInput` if a field is missing or has the wrong type."""
        try:
            return kind.from_map(self.request)
        except TypeError as e:
            raise BadInput(f"not a request: {e}") from None

    async def item(self, **result: Any) -> None:
        """Send a progress report or a stream item. Raises :class:`ClientGone` if the client has disconnected."""
        await self._reply(more=True, ok=True, **result)

    async def finish(self, result: Mapping[str, Any]) -> None:
        """Send the final answer of a successful request."""
        await self._reply(more=False, ok=True, **result)

    async def fail(self, error: MigError) -> None:
        """Send ``error`` as the final answer."""
        await self._reply(more=False, ok=False, error=error.to_wire())

    async def _reply(self, /, **fields: Any) -> None:
        """Send one reply. A result field named like a protocol field (``more``, ``ok``) raises ``TypeError`` in the caller."""
        if self._client is None:
            raise ClientGone("it has no connection")
        await self._client.send(wire.dumps({"v": wire.VERSION, "id": self.request.get("id")} | fields))


Handler = Callable[[Call], Awaitable[Mapping[str, Any]]]


class Control:
    """The server that dispatches requests on ``path`` to ``handlers`` by op. All users may connect; each handler checks permissions.

    ``before`` is awaited before each handler.
    """

    def __init__(self, path: Path, handlers: dict[str, Handler], *, before: Callable[[], Awaitable[None]] | None = None) -> None:
        self.path, self.handlers, self._before = path, handlers, before
        self._private = Path(f"{path}.d", "s")  # short: the path of a socket has at most 107 bytes
        self._requests = Quota("user", "unanswered requests", limits.USER_REQUESTS)
        self._request_bytes = Quota("user", "bytes of unanswered requests", limits.USER_REQUEST_BYTES)
        self._router: zmq.asyncio.Socket | None = None
        self._gate: Gate | None = None
        self._clients: dict[Link, Client] = {}
        self._strangers = Strangers()
        self._tasks = Tasks()

    def start(self) -> None:
        """Bind the control socket, replacing a stale one. Needs a running event loop."""
        loop = asyncio.get_running_loop()
        self._private.parent.mkdir(0o700, exist_ok=True)
        self._router = router = zmq.asyncio.Context().socket(zmq.ROUTER)
        router.setsockopt(zmq.LINGER, int(LINGER_S * 1000))
        router.setsockopt(zmq.BACKLOG, BACKLOG)
        router.setsockopt(zmq.HANDSHAKE_IVL, 0)  # a client may be stopped for any time
        router.setsockopt(zmq.SNDHWM, 0)  # the gate's quotas bound both queues
        router.setsockopt(zmq.RCVHWM, 0)
        router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        router.bind(f"ipc://{self._private}")

        def ended(link: Link) -> None:
            loop.call_soon_threadsafe(self._ended, link)

        self._gate = Gate(self.path, self._private, self._request_bytes, self._log, ended)

    async def run(self) -> None:
        """Serve until cancelled."""
        assert self._router is not None and self._gate is not None
        while True:
            frames = await self._router.recv_multipart()
            if link := self._gate.links.get(frames[0]):
                link.received()
                client = self._clients.setdefault(link, Client(self._router, link))
                self._tasks.spawn(self._serve(Call(client, {}, link.caller), frames[-1]))
            await asyncio.sleep(0)  # a socket that always has a message would never yield to the loop

    def close(self) -> None:
        """End all requests, send what is queued, and remove the sockets; after :meth:`run` has ended."""
        self._tasks.cancel()
        if self._router is not None and self._gate is not None:
            self._router.close()
            self._router.context.term()
            self._gate.close()
            self._router = self._gate = None
            self._private.unlink(missing_ok=True)
            with contextlib.suppress(FileNotFoundError):
                self._private.parent.rmdir()

    def _ended(self, link: Link) -> None:
        if client := self._clients.pop(link, None):
            client.gone = True
            for task in client.streams:
                task.cancel()

    def _log(self, caller: Caller, what: str) -> None:
        self._strangers.say(log, f"process {caller.pid} of user {caller.uid}", what)

    async def _serve(self, call: Call, body: bytes) -> None:
        caller = call.caller
        try:
            try:
                handler = self._handler(call, body)
                with self._requests.held(caller.uid), self._request_bytes.held(caller.uid, len(body)):
                    if self._before is not None:
                        await self._before()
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
