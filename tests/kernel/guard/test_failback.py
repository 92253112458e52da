"""A guard confirms a failback only when its copy cannot run, whatever an earlier omdiscd has left behind."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest
from omdiscd.events import Events
from omdiscd.failover import failback

from mig.checkpoints import disk
from mig.checkpoints.disk import About, CheckpointDir
from mig.guard import state

JOB = "7-1234-0f1e2d3c"
LEASE_S = 0.2


@pytest.fixture
def kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CheckpointDir:
    monkeypatch.setattr(state, "GUARDS", tmp_path / "guards")
    monkeypatch.setattr(disk, "DIRECTORY", tmp_path / "checkpoints")
    monkeypatch.setattr(failback, "longest_s", lambda _: LEASE_S)
    about = About(7, 1234, "0f1e2d3c", "job", 1000, 1000, root=str(state.tree(JOB)))
    for directory in (state.job(JOB), kept := CheckpointDir.named(JOB)):
        directory.open(about)
    return kept


async def confirms(handler: failback.FailbackHandler, seconds: float) -> bool:
    until = time.monotonic() + seconds
    while not (is_done := handler.asked(JOB, back=False)) and time.monotonic() < until:
        await asyncio.sleep(0.01)
    return is_done


def test_it_waits_for_a_recovery_in_progress_and_for_the_lease(kept: CheckpointDir) -> None:
    async def run() -> None:
        handler = failback.FailbackHandler(lambda _: None, Events())
        with kept.recovery_lock():
            assert not await confirms(handler, 2 * LEASE_S)
            released = time.monotonic()
        assert await confirms(handler, 60) and time.monotonic() >= released + LEASE_S

    asyncio.run(run())
