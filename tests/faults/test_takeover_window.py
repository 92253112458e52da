"""A takeover or failback that is interrupted before the job runs."""

from __future__ import annotations

import re
import signal

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.checkpointed_job import Expected, checkpoints, expected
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


@pytest.mark.parametrize("victim", ["agent", "omdiscd"])
def test_an_interrupted_failback_leaves_one_copy(lab: LabUnderTest, expected: Expected, faults: Faults, victim: str) -> None:
    job = Guarded(lab, f"failback-{victim}", "-N", "n2")
    lab.kill(HOME)
    lab.wait_for(job.taken_over, "its guard resumes it")
    lab.start(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "recover", "waits"), "home knows")
    faults.set(HOME, "before_commit", "hang")
    mosctl = lab.spawn(HOME, ["mosctl", "recover", "--force", job.name], 1000, cwd="/var/tmp")
    faults.wait(HOME, "before_commit")
    kill(lab, HOME, "mig.agent.main") if victim == "agent" else lab.restart_daemon(HOME)
    faults.clear(HOME, "before_commit")
    if victim == "agent":
        lab.wait_for(lambda: not lab.alive(HOME, mosctl), "the recovery fails")
        mosctl = lab.spawn(HOME, ["mosctl", "recover", *checkpoints(lab)], 1000, cwd="/var/tmp")

    def is_only_at_home() -> bool:
        running = job.running()
        assert len(running) <= 1
        return bool(running) and not lab.ask(GUARD, "checkpoints")["checkpoints"]

    lab.wait_for(is_only_at_home, "it runs, and its guard forgets it")
    job.let_end()
    lab.wait_for(lambda: not lab.alive(HOME, mosctl), "it ends")
    assert job.files() == expected[1]


@pytest.mark.long
def test_a_guard_that_falls_silent_during_a_failback_may_still_run_the_job(lab: LabUnderTest) -> None:
    job = Guarded(lab, "failback-silent", "-N", "n2")
    lab.kill(HOME)
    lab.wait_for(job.taken_over, "its guard resumes it")
    lab.start(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "recover", "waits"), "home knows")
    mosctl = lab.spawn(HOME, ["mosctl", "recover", "--force", job.name], 1000, cwd="/var/tmp")
    lab.wait_for(lab.path(GUARD, f"/var/lib/mig/guards/{job.name}/yielded").exists, "its guard has the request")
    lab.signal(GUARD, lab.daemon_pid(GUARD), signal.SIGKILL)
    said = lab.wait_for(lambda: re.search("goes on|two copies would run", lab.output(HOME, mosctl)), "home has decided")[0]
    lab.restart_daemon(GUARD)
    if said != "goes on":
        mosctl = lab.spawn(HOME, ["mosctl", "recover", "--force", job.name], 1000, cwd="/var/tmp")
    lab.wait_for(lambda: "goes on" in lab.output(HOME, mosctl), "it runs at home")
    job.let_end()
    lab.wait_for(lambda: not lab.alive(HOME, mosctl) and not lab.ask(GUARD, "checkpoints")["checkpoints"], "it ends")
    assert said != "goes on"


@pytest.mark.long
def test_a_job_whose_results_are_set_apart_does_not_seem_to_have_succeeded(lab: LabUnderTest) -> None:
    job = Guarded(lab, "set-apart", "-h")
    lab.cut(HOME)
    lab.wait_for(job.taken_over, "its guard resumes it")
    lab.path(GUARD, f"/var/lib/mig/guards/{job.name}/files/tree{job.directory}/both").write_text("at the guard")
    lab.path(HOME, f"{job.directory}/both").write_text("at home")
    lab.heal(HOME)
    job.let_end_there()
    lab.wait_for(lambda: job.over and not checkpoints(lab) and not lab.ask(GUARD, "checkpoints")["checkpoints"], "its results are at home")
    assert job.result is not None and job.result.returncode == 74 and ".apart" in job.result.stderr, job.result
