"""Waits for a job to be restarted from its checkpoint."""

from __future__ import annotations

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Job, events


def runs_again(lab: LabUnderTest, job: Job) -> None:
    job.until(lambda: any(e.get("was") == "stored" and e["outcome"] == "arrived" for e in events(lab, job, "move")), "it has a host")
    job.goes_on()
    job.check_lines()
