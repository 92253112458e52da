"""The limits of the control socket, met by real clients."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import queue
import resource
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import zmq
from omdiscd.requests import limits
from omdiscd.requests.control import Call, Control
from omtools.client import MORE, Client, Lost

from mig import wire
from mig.errors import BadInput, MigError
from tests.support.waiting import PATIENCE, until

NR_SETRESUID = 117


def seteuid(uid: int) -> None:
    """Of the calling thread only: ``os.seteuid`` would take root from the server's threads too."""
    assert ctypes.CDLL(None).syscall(NR_SETRESUID, -1, uid, -1) == 0


class Server:
    """A control socket with a loop of its own."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.following = 0
        self.cut: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._up = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._main()))
        self._thread.start()
        assert self._up.wait(PATIENCE)

    async def _main(self) -> None:
        control = Control(self.path, {"echo": self._echo, "follow": self._follow, "flood": self._flood})
        control.start()
        self.loop, self._task = asyncio.get_running_loop(), asyncio.ensure_future(control.run())
        self._up.set()
        await asyncio.wait([self._task])
        control.close()

    async def _echo(self, call: Call) -> dict[str, Any]:
        return {"uid": call.caller.uid, "text": "x" * call.request.get("size", 0)}

    async def _follow(self, call: Call) -> dict[str, Any]:
        call.end_with_client()
        self.following += 1
        try:
            await call.item()
            await asyncio.Event().wait()
        finally:
            self.following -= 1
        return {}

    async def _flood(self, call: Call) -> dict[str, Any]:
        sent = 0
        try:
            while True:
                await call.item(text=bytes(1 << 16))
                sent += 1 << 16
        finally:
            self.cut.put(sent)

    def connect(self, uid: int = 1000) -> Client:
        seteuid(uid)
        try:
            return Client(self.path, timeout=PATIENCE)
        finally:
            seteuid(0)

    def serves(self, uid: int = 1000) -> bool:
        with self.connect(uid) as client, contextlib.suppress(MigError):
            return bool(client.call("echo", wait=PATIENCE)["uid"] == uid)
        return False

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join()


Serve = Callable[..., Server]


@pytest.fixture
def serve(monkeypatch: pytest.MonkeyPatch) -> Iterator[Serve]:
    """Starts a server with the limits that are given, in a directory that all users can enter."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as servers:
        os.chmod(directory, 0o755)

        def start(**lowered: int) -> Server:
            for name, value in lowered.items():
                monkeypatch.setattr(limits, name, value)
            return servers.enter_context(contextlib.closing(Server(Path(directory, "c.sock"))))

        yield start


@pytest.mark.parametrize(("size", "parts"), [(60_000, 2), (60_000, 2000), (0, 40_000), (1 << 20, 1)])
def test_the_size_limit_is_for_all_frames_together(serve: Serve, size: int, parts: int) -> None:
    server = serve()
    with server.connect() as client:
        client._sock.settimeout(PATIENCE)
        for _ in range(parts):
            client._send(MORE, bytes(size))
        with pytest.raises(BadInput, match="larger than omdiscd's limit of 65536 bytes"):
            client.call("echo", wait=PATIENCE)
    assert server.serves()


def test_a_request_just_below_the_limit_and_a_large_answer_pass(serve: Serve) -> None:
    with serve().connect() as client:
        client._send(MORE, bytes(30_000))
        assert len(client.call("echo", wait=PATIENCE, filler=bytes(35_000), size=5 << 20)["text"]) == 5 << 20


def test_connections_are_limited_for_each_user_and_for_all_but_root(serve: Serve) -> None:
    server = serve(USER_CONNECTIONS=3)
    with contextlib.ExitStack() as held:
        for uid in range(1000, 1000 + limits.TOGETHER):
            for _ in range(3):
                assert held.enter_context(server.connect(uid)).call("echo", wait=PATIENCE)["uid"] == uid
            with server.connect(uid) as client, pytest.raises(MigError, match=f"user {uid} has reached omdiscd's limit of 3 connections"):
                client.call("echo", wait=PATIENCE)
        with server.connect(2000) as client, pytest.raises(MigError, match="all users together"):
            client.call("echo", wait=PATIENCE)
        assert server.serves(0)
    until(server.serves, "closed connections do not count")


@pytest.mark.parametrize(("filler", "most", "what"), [(0, 50, "50 unanswered requests"), (60_000, 34, "2097152 bytes of unanswered")])
def test_unanswered_requests_are_limited_and_end_with_their_client(serve: Serve, filler: int, most: int, what: str) -> None:
    server = serve(USER_REQUESTS=50)
    with server.connect() as first, server.connect() as second:
        for _ in range(most):
            assert next(first.stream("follow", filler=bytes(filler)))
        with pytest.raises(MigError, match=f"user 1000 has reached omdiscd's limit of {what}"):
            second.call("echo", wait=PATIENCE, filler=bytes(filler))
        assert server.serves(1001)
    until(lambda: server.following == 0, "its streams have ended")
    assert server.serves()


def test_a_client_that_does_not_read_is_disconnected(serve: Serve) -> None:
    server = serve(USER_ANSWER_BYTES=1 << 20)
    with server.connect() as client:
        client._send(0, wire.dumps({"v": 1, "id": 99, "op": "flood"}))
        assert server.cut.get(timeout=PATIENCE) < 16 << 20
        with pytest.raises(Lost):
            client.call("echo", wait=PATIENCE)
    with server.connect() as client:
        assert len(client.call("echo", wait=PATIENCE, size=900_000)["text"]) == 900_000


def test_a_client_is_greeted_while_the_loop_is_busy(serve: Serve) -> None:
    server, free = serve(), threading.Event()
    server.loop.call_soon_threadsafe(free.wait)
    try:
        client = server.connect()
    finally:
        free.set()
    with client:
        assert client.call("echo", wait=PATIENCE)["uid"] == 1000


def test_libzmq_s_heartbeats_are_answered(serve: Serve) -> None:
    with zmq.Context() as context, context.socket(zmq.DEALER) as s:
        s.setsockopt(zmq.LINGER, 0)
        s.setsockopt(zmq.RCVTIMEO, int(PATIENCE * 1000))
        s.setsockopt(zmq.HEARTBEAT_IVL, 1)
        s.setsockopt(zmq.HEARTBEAT_TIMEOUT, int(PATIENCE * 1000))
        s.connect(f"ipc://{serve().path}")
        for n in range(100):
            s.send_multipart([b"", wire.dumps({"v": 1, "id": n, "op": "echo"})])
            assert wire.loads(s.recv())["id"] == n


def test_clients_that_choose_the_same_identity_stay_apart(serve: Serve) -> None:
    server = serve()
    with server.connect() as first, zmq.Context() as context, context.socket(zmq.DEALER) as a, context.socket(zmq.DEALER) as b:
        for n, s in enumerate((a, b)):
            s.setsockopt(zmq.LINGER, 0)
            s.setsockopt(zmq.RCVTIMEO, int(PATIENCE * 1000))
            s.setsockopt(zmq.IDENTITY, b"0")  # which the gate gave to the first
            s.connect(f"ipc://{server.path}")
            s.send(wire.dumps({"v": 1, "id": n, "op": "echo"}))
            answer = wire.loads(s.recv())
            assert (answer["id"], answer["uid"]) == (n, 0)
        assert first.call("echo", wait=PATIENCE)["uid"] == 1000


def test_the_router_is_private_and_nothing_is_left_after_close(tmp_path: Path) -> None:
    me = psutil.Process()
    threads, descriptors = {t.id for t in me.threads()}, me.num_fds()
    with contextlib.ExitStack() as clients, contextlib.closing(Server(tmp_path / "c.sock")) as server:
        assert next(clients.enter_context(server.connect(0)).stream("follow"))
        assert (tmp_path / "c.sock.d").stat().st_mode & 0o777 == 0o700
    assert not list(tmp_path.iterdir()) and me.num_fds() <= descriptors
    until(lambda: {t.id for t in me.threads()} <= threads, "its threads have ended")


def test_a_connection_is_refused_before_libzmq_runs_out_of_descriptors(serve: Serve) -> None:
    """libzmq would abort the process."""
    server, before = serve(), resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (psutil.Process().num_fds() + 8, before[1]))
    try:
        with server.connect() as client, pytest.raises(MigError, match="too many files are open"):
            client.call("echo", wait=PATIENCE)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert server.serves()
