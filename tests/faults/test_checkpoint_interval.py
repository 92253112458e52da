"""When periodic checkpoints are taken, and how they are dated."""

from __future__ import annotations

import time

import pytest

from mig.checkpoints.disk import CheckpointDir
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, faults

__all__ = ["faults"]  # fixtures

EVERY_S = 5


@pytest.mark.thorough
def test_a_requested_checkpoint_restarts_the_interval(lab: LabUnderTest) -> None:
    pid = lab.spawn(HOME, f"exec mosrun -q -A {EVERY_S}s -N n2 sleep 1000 >/dev/null 2>&1", uid=1000)

    def periodic_after(moment: float) -> list[float]:
        saved = lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid, reason=f"every {EVERY_S} s")
        return [event["t"] for event in saved if event["t"] > moment]

    lab.wait_for(lambda: periodic_after(0), "the first checkpoint")
    lab.run(HOME, f"sleep {EVERY_S / 2}; migrate {pid} --checkpoint", check=True)
    requested = lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid, reason="user 0 asked")[0]["t"]
    assert lab.wait_for(lambda: periodic_after(requested), "the next periodic checkpoint")[0] - requested > 0.75 * EVERY_S


@pytest.mark.thorough
def test_a_slow_checkpoint_is_dated_by_its_freeze_and_replaces_the_periodic_one(lab: LabUnderTest, faults: Faults) -> None:
    pid = lab.spawn(HOME, f"exec mosrun -q -A {EVERY_S}s -N n2 sleep 1000 >/dev/null 2>&1", uid=1000)
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid), "the first checkpoint")
    faults.set("n2", "mid_transfer", "hang")
    lab.spawn(HOME, f"migrate {pid} --checkpoint")
    faults.wait("n2", "mid_transfer")
    resumed = time.time()
    time.sleep(EVERY_S + 1)  # the periodic one becomes due
    faults.clear("n2", "mid_transfer")

    def saved(after: float, **wanted: str) -> dict:
        def find() -> list[dict]:
            return [e for e in lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid, **wanted) if e["t"] > after]

        return lab.wait_for(find, "the next checkpoint")[0]

    slow = saved(resumed)
    job, number = slow["checkpoint"].split("/")
    assert CheckpointDir(lab.path(HOME, f"/var/lib/mig/checkpoints/{job}")).state(int(number)).taken < resumed
    assert saved(slow["t"], reason=f"every {EVERY_S} s")["t"] - slow["t"] > 0.75 * EVERY_S


@pytest.mark.thorough
def test_periodic_checkpoints_continue_after_an_unexpected_error(lab: LabUnderTest) -> None:
    pid = lab.spawn(HOME, f"exec mosrun -q -A {EVERY_S}s -N n2 sleep 1000 >/dev/null 2>&1", uid=1000)
    first, *_ = lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid), "the first checkpoint")
    stray = lab.path(HOME, f"/var/lib/mig/checkpoints/{first['checkpoint'].partition('/')[0]}/undo/safe-1.orig")
    stray.touch()
    failed, *_ = lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="failed", pid=pid), "a checkpoint fails")
    assert "an unexpected error occurred; it runs on" in failed["error"]
    stray.unlink()
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid, after=failed["t"]), "the next checkpoint")
