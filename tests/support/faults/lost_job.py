"""Checks that a job was reported as lost."""

from __future__ import annotations

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Job, events, nothing_left


def is_lost(lab: LabUnderTest, job: Job) -> None:
    """The end of a guest whose host is gone."""
    job.until(job.gone, "home's process ends")
    assert len(events(lab, job, "lost")) == 1
    job.check_lines()
    nothing_left(lab)
