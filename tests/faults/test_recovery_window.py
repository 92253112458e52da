"""The process that holds a job's PID during its recovery is not the job, and afterwards it stands for the job as its first deputy did."""

from __future__ import annotations

import signal
import sys

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Job, events
from tests.guests.build import Guests
from tests.support.faults.checkpointed_job import checkpoints
from tests.support.faults.helpers import kill

pytestmark = pytest.mark.thorough

STOP_AFTER_FORK = """
import os, signal, sys
from omtools import mosctl_recover as recover
fork = recover._fork_placeholder
def fork_and_stop(*args):
    pid = fork(*args)
    os.kill(os.getpid(), signal.SIGSTOP)
    return pid
recover._fork_placeholder = fork_and_stop
recover.start(sys.argv[1]).wait()
"""


def ps(lab: LabUnderTest, pid: int, columns: str) -> list[str]:
    return lab.run(HOME, ["ps", "-ww", "--no-headers", "-o", columns, str(pid)]).stdout.split()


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
    job = Job(lab, programs.verify, by=("mosrun", "-q", "-A", "1h", "-N", "n2"))
    job.until(lambda: lab.events(HOME, kind="checkpoint", pid=job.pid, outcome="saved"), "it is saved")
    name = ps(lab, job.pid, "comm,args")
    kill(lab, HOME, "mig.agent.main")
    job.until(lambda: events(lab, job, "recover"), "it is restarted")
    assert ps(lab, job.pid, "nice,comm,args") == ["0", *name]
    job.end()
