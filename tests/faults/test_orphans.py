"""``orphan_grace``: for how long a guest and its home wait for each other."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Job, events, nothing_left
from tests.guests.build import Guests

pytestmark = pytest.mark.long


def test_a_short_one(own_lab: Callable[..., LabUnderTest], programs: Guests) -> None:
    """No test waits for the 300 s of the default."""
    lab = own_lab("--set", "orphan_grace=10", nodes=2)
    job = Job(lab, programs.verify)
    job.move("n2")
    lab.cut(HOME)
    job.until(job.gone, "both ends give it up")
    (lost,) = lab.wait_for(lambda: events(lab, job, "lost"), "home reports it")
    assert "its host n2 is down or unreachable" in str(lost["reason"])
    lab.wait_for(lambda: events(lab, job, "lost", "n2"), "so does the host, which kills it first and then asks for home once more")
    nothing_left(lab)


@pytest.mark.timeout(1200)
def test_a_guest_outlasts_a_long_outage_within_its_grace(own_lab: Callable[..., LabUnderTest], programs: Guests) -> None:
    lab = own_lab("--set", "orphan_grace=3600", nodes=2)
    job = Job(lab, programs.verify)
    job.move("n2")
    lab.cut(HOME)
    time.sleep(330)
    lab.heal(HOME)
    job.runs_once("n2")
    job.end()
