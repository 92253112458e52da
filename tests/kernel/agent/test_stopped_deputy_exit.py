"""A guest's exit status survives a SIGSTOP that has reached only its deputy."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess

import pytest

from mig import paths, timeouts
from mig.agent.deputy_handle import DeputyHandle
from mig.deputy.convert import Deputy


def test_a_stopped_deputy_exits_with_the_status_of_its_guest(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = iter([0.0])
    monkeypatch.setattr(timeouts, "DEPUTY_ENDED", lambda: next(limits, 60.0))

    async def end(deputy: Deputy) -> None:
        handle = DeputyHandle(deputy.pid, lambda s: None, lambda: None, lambda m: None, lambda: None)
        handle.adopt(deputy)
        await handle.end(7 << 8)
        handle.close()

    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        p = subprocess.Popen([paths.libexec() / "deputy"], env={"DEPUTY": f"{theirs.fileno()},0,job"}, pass_fds=[theirs.fileno()])
    with ours, p:
        try:
            assert ours.recv(4096).startswith(b"H")
            p.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, p.pid, os.WSTOPPED)
            asyncio.run(end(Deputy(p.pid, ours, -1)))
            assert p.wait() == 7
        finally:
            p.kill()
