"""When periodic checkpoints are taken."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME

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
