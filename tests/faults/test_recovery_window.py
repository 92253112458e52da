"""What happens between the start of a job's recovery and its new deputy: orders for its PID, and the death of those who recover it."""

from __future__ import annotations

import signal
import sys

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, Job, events
from tests.guests.build import Guests
from tests.support.faults.checkpointed_job import Expected, Surviving, checkpoints, expected
from tests.support.faults.helpers import kill
from tests.support.waiting import some

__all__ = ["expected"]  # a fixture

pytestmark = pytest.mark.thorough

STOP_AFTER_FORK = """
import os, signal, sys
from omtools import mosctl_recover as recover
fork_until_pid = recover._fork_until_pid
def fork_and_stop(*args):
    os.system("true")
    forked = fork_until_pid(*args)
    os.kill(os.getpid(), signal.SIGSTOP)
    return forked
recover._fork_until_pid = fork_and_stop
recover.start(sys.argv[1]).wait()
"""
"""Stops once the last placeholder exists. ``true`` takes the job's PID first, as any concurrent fork may, so there are several."""


def ps(lab: LabUnderTest, pid: int, columns: str) -> list[str]:
    return lab.run(HOME, ["ps", "-ww", "--no-headers", "-o", columns, str(pid)]).stdout.split()


def saved_job(lab: LabUnderTest, programs: Guests) -> Job:
    job = Job(lab, programs.verify, by=("mosrun", "-q", "-A", "1h", "-N", "n2"))
    job.until(lambda: lab.events(HOME, kind="checkpoint", pid=job.pid, outcome="saved"), "it is saved")
    return job


def test_the_placeholder_is_neither_moved_nor_saved(lab: LabUnderTest, job: Job) -> None:
    """Its agent would be busy, or gone, when the recovery needs it."""
    lab.run(HOME, f"migrate {job.pid} n2 && migrate {job.pid} --checkpoint", check=True)
    kill(lab, HOME, "mig.agent.main")
    job.until(lambda: job.gone() and not ps(lab, job.pid, "pid"), "it is lost")
    (name,) = checkpoints(lab)
    mosctl = lab.spawn(HOME, [sys.executable, "-c", STOP_AFTER_FORK, name])
    lab.wait_for(lambda: ps(lab, mosctl, "state") == ["T"], "the placeholder exists")
    placeholder = int(lab.run(HOME, ["pgrep", "-P", str(mosctl)]).stdout)
    for order in ("n2", "--checkpoint"):
        said = lab.run(HOME, ["migrate", str(placeholder), order])
        assert said.returncode == 3 and "is being restarted from a checkpoint" in said.stderr, said
    assert "a job that is being restarted" in lab.run(HOME, ["migrate", str(mosctl), "n2"]).stderr
    lab.signal(HOME, mosctl, signal.SIGCONT)
    job.pid = placeholder
    job.until(lambda: lab.events(HOME, kind="move", pid=job.pid, outcome="arrived", was="stored"), "it runs again")
    job.goes_on()
    job.check_lines()
    job.end()


def test_the_new_deputy_has_the_job_s_name_and_no_priority_of_omdiscd(lab: LabUnderTest, programs: Guests) -> None:
    """``pgrep JOB || JOB`` would start the job a second time."""
    job = saved_job(lab, programs)
    name = ps(lab, job.pid, "comm,args")
    kill(lab, HOME, "mig.agent.main")
    job.until(lambda: events(lab, job, "recover"), "it is restarted")
    assert ps(lab, job.pid, "nice,comm,args") == ["0", *name]
    job.end()


@pytest.mark.parametrize(
    ("victim", "point"),
    [("agent", "before_adopted"), ("omdiscd", "before_commit"), *some([("agent", "before_commit"), ("omdiscd", "before_adopted")])],
)
def test_an_interrupted_recovery_is_completed(lab: LabUnderTest, programs: Guests, faults: Faults, victim: str, point: str) -> None:
    job = saved_job(lab, programs)
    faults.set(HOME, point, "hang")
    kill(lab, HOME, "mig.agent.main")
    faults.wait(HOME, point)
    if victim == "agent":
        kill(lab, HOME, "mig.agent.main")
    else:
        lab.restart_daemon(HOME)
    faults.clear(HOME, point)
    (job.pid,) = lab.wait_for(lambda: [g["pid"] for g in lab.guests(HOME) if g["state"] == "running" and g["nmigs"]], "it runs again")
    job.goes_on()
    job.check_lines()
    job.end()
    assert not checkpoints(lab)


@pytest.mark.long
def test_the_output_of_a_recovered_job_outlives_omdiscd(lab: LabUnderTest, expected: Expected) -> None:
    """It passes through ``mosctl recover``, which is omdiscd's child."""
    job = Surviving(lab, "recovered-output", "-A", "1h", "-N", "n2")
    pid = lab.wait_for(lambda: job.pid)
    lab.wait_for(job.saved, "it is saved")
    kill(lab, HOME, "mig.agent.main")
    lab.wait_for(lambda: lab.events(HOME, kind="move", pid=pid, outcome="arrived", was="stored"), "it runs again")
    parent = int(*ps(lab, pid, "ppid"))
    lab.restart_daemon(HOME)
    assert lab.alive(HOME, parent)
    job.let_end()
    lab.wait_for(lambda: not lab.alive(HOME, parent), "it ends")
    assert job.files() == expected[1]
    assert expected[0].splitlines()[-1] in lab.path(HOME, f"{job.directory}/mosrun-{pid}.out").read_text()
