"""The listener for other nodes, in this process: what a burst of connections can do to it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from pathlib import Path
from typing import Any

import pytest
from omdiscd.requests import limits, peers
from omdiscd.requests.peers import PeerServer

from mig import paths, wire
from mig.config import Config
from mig.trust import links, relay_control, store
from tests.support.kernel.channels_lab import in_loop, until
from tests.support.kernel.daemon_lab import free_port
from tests.support.waiting import PATIENCE


@in_loop
async def test_a_burst_of_silent_connections_does_not_pass_the_bound(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """All wait to be accepted at the same moment; the bound holds although no greeting has begun by then, and others get their turn."""
    greeting, most, turns = 0, 0, 0

    async def silent(conn: socket.socket, **_: Any) -> Any:
        nonlocal greeting, most
        greeting += 1
        most = max(most, greeting)
        try:
            await asyncio.sleep(3600)
        finally:
            greeting -= 1
            conn.close()

    monkeypatch.setattr(peers, "_BACKLOG", 512)
    monkeypatch.setattr(links, "accept", silent)
    nobody: Any = None
    server = PeerServer(Config(), lambda: [], nobody, nobody, nobody, nobody)
    port = free_port()
    server.start("127.0.0.1", port)
    crowd = [socket.create_connection(("127.0.0.1", port)) for _ in range(200)]
    run = asyncio.create_task(server.run())
    try:
        with caplog.at_level(logging.WARNING):
            while server.strangers.total < 200 - peers._MAX_HANDSHAKES:
                turns += 1
                await asyncio.sleep(0)
        assert most == peers._MAX_HANDSHAKES
        assert turns > 100
        assert "others have not said who they are" in caplog.text
    finally:
        run.cancel()
        server.close()
        for s in crowd:
            s.close()
        await until(lambda: not greeting)


@in_loop
async def test_a_node_is_told_when_it_exceeds_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "TRUST", tmp_path / "trust")
    monkeypatch.setattr(links, "_store", None)
    monkeypatch.setattr(limits, "NODE_CONNECTIONS", 2)
    monkeypatch.setattr(limits, "NODE_REQUEST_BYTES", 1000)
    links.known().write([(1, "n1", store.make_identity())])
    nobody: Any = None
    server = PeerServer(Config(), lambda: [], nobody, nobody, nobody, nobody)
    port = free_port()
    server.start("127.0.0.1", port)
    run = asyncio.create_task(server.run())

    async def refusal(s: socket.socket, announced: int = 0) -> str:
        if announced:
            s.sendall(announced.to_bytes(4, "little"))
        return str((await wire.arecv(s))["error"]["message"])

    try:
        with contextlib.ExitStack() as held:
            served = []
            for _ in range(2):
                served.append(held.enter_context(await links.connect(1, "127.0.0.1", port, timeout=PATIENCE)))
                await wire.asend(served[-1], op="nonsense")
                assert (await wire.arecv(served[-1]))["asked"] == "nonsense"
            with await links.connect(1, "127.0.0.1", port, timeout=PATIENCE) as third:
                assert "node 1 has reached omdiscd's limit of 2 connections" in await refusal(third)
            assert "limit of 1000 bytes of incomplete requests" in await refusal(served[0], 1001)
            assert f"larger than omdiscd's limit of {wire.MAX_FRAME}" in await refusal(served[1], wire.MAX_FRAME + 1)
    finally:
        run.cancel()
        server.close()
        await until(lambda: not server._tasks)
        relay_control.stop()
