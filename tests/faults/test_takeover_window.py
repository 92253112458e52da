"""A takeover or failback that is interrupted before the job runs."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.checkpointed_job import Expected, expected
from tests.support.faults.guarded_job import GUARD, Guarded, home_has_all
from tests.support.faults.helpers import kill

__all__ = ["expected"]  # a fixture

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("victim", "point"), [("agent", "before_adopted"), ("agent", "before_commit"), ("omdiscd", "before_adopted"), ("node", "before_commit")]
)
def test_an_interrupted_takeover_is_completed(lab: LabUnderTest, expected: Expected, faults: Faults, victim: str, point: str) -> None:
    job = Guarded(lab, f"takeover-{victim}-{point}", "-N", "n2")
    faults.set(GUARD, point, "hang")
    lab.kill(HOME)
    faults.wait(GUARD, point)
    if victim == "node":
        lab.kill(GUARD)
        lab.start(GUARD)
    else:
        kill(lab, GUARD, "mig.agent.main") if victim == "agent" else lab.restart_daemon(GUARD)
        faults.clear(GUARD, point)
    lab.wait_for(job.taken_over, "its guard resumes it")
    job.let_end_there()
    lab.wait_for(lambda: job.has_been(GUARD, "end", "ended"), "it ends")
    lab.start(HOME)
    home_has_all(lab, job, expected)
