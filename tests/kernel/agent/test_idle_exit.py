"""A home agent that nobody needs does not stay behind, and one that cannot speak does not fill its log."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import logging
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from mig import logs, wire
from mig.control_socket import ControlSocket
from mig.model import GuestState, NodeInfo


def test_an_agent_ends_with_a_process_that_never_left(tmp_path: Path) -> None:
    node = json.dumps(dataclasses.asdict(NodeInfo(id=1, name="n1", addr="127.0.0.1")))
    env = {**os.environ, "MIG_RUN": str(tmp_path), "MIG_NODE": node}
    with subprocess.Popen(["sleep", "1000"]) as sleeper:
        agent = subprocess.Popen([sys.executable, "-m", "mig.agent.main", "--pid", str(sleeper.pid)], env=env, stderr=subprocess.PIPE)
        try:
            sock = tmp_path / "agents" / f"{sleeper.pid}.sock"
            while not sock.exists():
                assert agent.poll() is None
            with socket.socket(socket.AF_UNIX) as s:
                s.connect(str(sock))
                wire.send(s, op="watch")
                assert wire.recv(s)["state"]["comm"] == "sleep"
            sleeper.kill()
            sleeper.wait()
            assert agent.wait() == 0
            assert not sock.exists()
        finally:
            sleeper.kill()
            agent.kill()
            agent.communicate()


def test_a_helper_that_fails_again_and_again_says_so_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Whoever asks for its state finds the connection closed, and asks again twice a second for as long as the helper lives."""
    clock = [0.0]
    caplog.handler.addFilter(limit := logs.RateFilter(logs.Rates(), lambda: clock[0]))
    row = GuestState(role="agent", pid=1, home="n1", where="n1", state="running")
    row.comm = object()  # type: ignore[assignment]  # no message can carry that

    async def main() -> None:
        watchers = ControlSocket(tmp_path / "1.sock", lambda: row, lambda m, reply: asyncio.sleep(0))
        watchers.start()
        for _ in range(50):
            reader, writer = await asyncio.open_unix_connection(tmp_path / "1.sock")
            writer.write(wire.pack({"op": "watch"}))
            assert await reader.read() == b""
            writer.close()
        clock[0] += logs.TRACEBACKS
        reader, writer = await asyncio.open_unix_connection(tmp_path / "1.sock")
        writer.write(wire.pack({"op": "watch"}))
        await reader.read()
        writer.close()
        await asyncio.sleep(0)
        watchers.close()

    try:
        asyncio.run(main())
    finally:
        caplog.handler.removeFilter(limit)
    said = [r.getMessage() for r in caplog.records if r.levelno == logging.ERROR]
    # who is told of the state once a second may be among them
    assert said in (["a background task failed", f"a background task failed ({n} more times before)"] for n in (49, 50))
