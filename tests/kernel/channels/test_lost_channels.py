"""A keeper tells the end of a channel after its guest's from one that may have cost input or output."""

from __future__ import annotations

import asyncio
import os
import socket
from types import SimpleNamespace
from typing import cast

import pytest

from mig.cell.guest import Guest
from mig.cell.resources.proxies import Proxies
from mig.channels.frames import Frame, Kind
from mig.channels.link import Link
from mig.model import External
from tests.support.kernel.channels_lab import until
from tests.support.waiting import PATIENCE


@pytest.mark.parametrize("kind", ["pipe", "tty"])
@pytest.mark.parametrize("when", ["running", "moved on", "move aborted", "exited"])
def test_home_closes_the_channel(kind: str, when: str, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> list[str]:
        def answer(frame: Frame) -> None:
            if frame.kind in (Kind.STOP, Kind.FIN):
                home.send(Kind.ACK, frame.payload)

        ours, theirs = socket.socketpair()
        (home := Link(theirs, answer, lambda _: None)).start()
        proxies = Proxies([e := External(1, kind, "key", "r" if kind == "pipe" else "rw")], "remote")
        proxies.connected(e, ours)
        (end,) = proxies.given()
        master, fd = os.openpty() if kind == "tty" else (-1, end.fd)
        guest = SimpleNamespace(pids=tuple, ends=lambda: False, cell=SimpleNamespace(guest_cgroup=SimpleNamespace(path="")))
        proxies.start(cast(Guest, guest), {1: master})
        try:
            if when != "running":
                await (proxies.finish() if when == "exited" else proxies.drain())
            home.close()
            await until(lambda: ours.fileno() < 0)
            if when == "move aborted":
                proxies.resume()
            elif when == "running":
                await proxies.finish()
            return proxies.take_losses()
        finally:
            proxies.close()
            os.close(fd)

    losses = asyncio.run(asyncio.wait_for(scenario(), PATIENCE))
    assert len(losses) == bool(caplog.text) == (when in ("running", "move aborted"))
