"""The handle on a page source whose helper is killed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path

import pytest

from mig import paths
from mig.memory.frames import PAGE
from mig.memory.source.page_source import PageSource
from mig.trust import store
from tests.support.waiting import PATIENCE


def test_saving_pages_outlives_a_helper_whose_death_is_not_noticed_yet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages are saved after the commit. A failure there would leave the guest without a deputy."""
    monkeypatch.setenv("MIG_RUN", str(tmp_path))
    monkeypatch.setattr(paths, "TRUST", tmp_path / paths.TRUST.relative_to(paths.RUN))
    store.make_identity()

    async def run() -> None:
        with contextlib.closing(PageSource("127.0.0.1")) as source:
            index = source.open([os.getpid()])[os.getpid()]
            await source.layout({os.getpid(): []})
            os.kill(killed := source.pid, signal.SIGKILL)
            os.waitid(os.P_PID, killed, os.WEXITED | os.WNOWAIT)  # blocks the event loop, which would notice
            await source.save(index, {PAGE: bytes(PAGE)})
            while source.pid == killed:
                await asyncio.sleep(0.01)
            replacement = source.pid
            await source.save(index, {2 * PAGE: bytes(PAGE)})
            assert source.pid == replacement

    asyncio.run(asyncio.wait_for(run(), PATIENCE))
