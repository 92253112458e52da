"""Orders that reach an agent between the end of its life cycle and its exit."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job, events, nothing_left


@pytest.mark.thorough
def test_an_agent_that_exits_begins_no_move(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """The guest would be lost with it."""
    faults.set(HOME, "before_quit", "hang")
    faults.set(HOME, "before_freeze", "fail")
    first = Background(job, "n2")
    faults.wait(HOME, "before_quit")
    faults.clear(HOME, "before_freeze")
    first.wait()
    said = job.migrate("n3")
    faults.clear(HOME, "before_quit")
    assert said.returncode == 3 and "nothing was done" in said.stderr, (said, events(lab, job, "move"))
    nothing_left(lab)
    job.runs_once(HOME)
    job.end()
