"""A keeper that reads its pager's last messages late does not declare the guest lost."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from pathlib import Path

import pytest

from mig import paths
from mig.kernel import procfs
from mig.kernel.ready import readable
from mig.memory.pager.link import PagerLink
from mig.memory.source.page_source import PageSource
from mig.trust import links, store
from tests.support.waiting import PATIENCE, until


@pytest.mark.parametrize("end", ["exits", "is killed"])
def test_a_pager_that_has_finished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    """Without address spaces, as after the guest's exit, it reports ``placed`` before ``whole`` and needs only the first answer."""
    monkeypatch.setenv("MIG_RUN", str(tmp_path))
    monkeypatch.setattr(paths, "TRUST", tmp_path / paths.TRUST.relative_to(paths.RUN))
    monkeypatch.setattr(links, "_store", None)
    monkeypatch.chdir(tmp_path)  # the path of a socket is short
    links.known().write([(1, "n1", store.make_identity())])
    lost: list[str] = []

    async def follow(link: PagerLink) -> None:
        def has_sent_whole() -> bool:
            return bool(readable(link._sock, seconds=0)) and b"whole" in link._sock.recv(1 << 16, socket.MSG_PEEK)

        def wait_until_gone() -> None:
            until(lambda: all(procfs.state(pid) in (None, "Z") for pid in helpers), "the pager and its fd holders have exited")

        link.wait_until_connected()
        helpers = [link._process.pid, *link.guardians]
        await link.layout([], lost.append, lambda: link.whole.is_set() and wait_until_gone())
        await link.push()
        until(has_sent_whole, "the source has sent everything")  # blocks the event loop
        if end == "is killed":
            for pid in helpers:
                os.kill(pid, signal.SIGKILL)
            wait_until_gone()
        while not (lost or link.arrived.is_set()):
            await asyncio.sleep(0.01)

    async def run() -> None:
        with contextlib.closing(PageSource("127.0.0.1", 1)) as source:
            await source.layout({})
            with contextlib.closing(PagerLink.start(source.told("n1", "post-copy"), Path(), tmp_path / "cell")) as link:
                await follow(link)

    asyncio.run(asyncio.wait_for(run(), PATIENCE))
    assert lost == []
