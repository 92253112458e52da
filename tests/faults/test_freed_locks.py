"""A job's file locks are free between the death of a helper at home and the job's restart, and its user is told."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.helpers import kill
from tests.support.faults.script_job import Script

pytestmark = pytest.mark.thorough

LOCK, SERVER, AGENT = "exec 9< lock; flock 9", "mig.agent.fileserver", "mig.agent.main"


@pytest.mark.parametrize(("helper", "before", "after"), [(SERVER, LOCK, ":"), (SERVER, ":", LOCK), (SERVER, ":", ":"), (AGENT, LOCK, ":")])
def test_only_a_job_with_locks_is_warned(own_lab: Callable[..., LabUnderTest], helper: str, before: str, after: str) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    job = Script(lab, "locks", f"{before}; step a; {after}; step b; echo ok > result; : > done", "-N", "n2", setup=": > lock")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    kill(lab, HOME, helper)
    lab.wait_for(lambda: lab.events(HOME, kind="move", outcome="arrived", was="stored"), "it runs again")
    job.go("b")
    assert job.result() == "ok\n"
    assert sum("file locks were free" in e["reason"] for e in lab.events(HOME, outcome="warning")) == (LOCK in (before, after))
