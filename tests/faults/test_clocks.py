"""The time of day jumps by a day, for omdiscd and all its helpers; the times of files stay those of the machine."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job
from tests.guests.build import Guests
from tests.support.faults.restarted import runs_again
from tests.support.lab.helpers import servant
from tests.support.waiting import PATIENCE

DAY = 86400
SOURCE = Path(__file__).parents[1] / "support" / "faults" / "jumping.c"


@pytest.fixture
def jumpy(own_lab: Callable[..., LabUnderTest], monkeypatch: pytest.MonkeyPatch) -> LabUnderTest:
    lab = own_lab()
    for n in lab.lab.nodes:
        subprocess.run(["gcc", "-shared", "-fPIC", "-o", lab.path(n.name, "/tmp/j.so"), SOURCE], check=True)
        with monkeypatch.context() as m:
            m.setenv("LD_PRELOAD", "/tmp/j.so")
            lab.restart_daemon(n.name)
    return lab


def ahead(lab: LabUnderTest, **days: int) -> None:
    for node, n in days.items():
        with lab.path(node, "/run/ahead").open("a") as f:
            f.truncate(n * DAY)


@pytest.mark.long
def test_a_host_with_another_time_is_reported(jumpy: LabUnderTest) -> None:
    lab = jumpy
    ahead(lab, n2=1)
    with servant(lab) as guest:
        guest.move("n3")
        guest.move("n2")
        (event,) = lab.wait_for(lambda: lab.events(HOME, kind="clock", pid=guest.pid))
        assert f"the clock of n2 is {DAY} s ahead of that of n1" in event["reason"]
        assert guest.end() == 0 and event["reason"] in guest.last_words()


@pytest.mark.long
def test_a_small_skew_is_reported_and_does_not_set_the_guests_clock_back(jumpy: LabUnderTest) -> None:
    lab = jumpy
    with servant(lab) as guest:
        guest.move("n2")
        with lab.path("n2", "/run/ahead").open("a") as f:  # while the guest is there
            f.truncate(2)
        (event,) = lab.wait_for(lambda: lab.events(HOME, kind="clock", pid=guest.pid))
        assert "the clock of n2 is " in event["reason"] and " s ahead of that of n1" in event["reason"]
        on_n2 = time.time() + 2
        guest.move("n3")
        assert guest.ask("__import__('time').time()") > on_n2
        guest.move("n2")
        ahead(lab, n2=1)
        guest.move("home")
        assert guest.end() == 0 and re.search(r"its wall clock went back by 86\d\d\d s in its move to n1", guest.last_words())
        assert "the clock of n3" not in guest.last_words()


@pytest.mark.long
def test_in_a_move_a_checkpoint_and_a_recovery(jumpy: LabUnderTest, programs: Guests) -> None:
    lab, faults, job = jumpy, Faults(jumpy), Job(jumpy, programs.verify)
    ahead(lab, n2=2)
    faults.set("n2", "at_barrier", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "at_barrier")
    ahead(lab, n1=2, n2=0)
    faults.clear("n2", "at_barrier")
    assert move.wait().returncode == 0 and lab.events(HOME, kind="move")[-1]["t"] > time.time() + DAY
    lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
    ahead(lab, n1=1, n2=1)
    job.runs_once("n2")
    lab.kill("n2")
    ahead(lab, n1=0, n3=1)
    runs_again(lab, job)
    assert not lab.events(HOME, kind="node", to="n3", outcome="dead")
    job.end()


@pytest.mark.long
def test_a_job_is_saved_at_once_when_homes_clock_is_set_back(jumpy: LabUnderTest) -> None:
    """What others change in its files would look older than its own changes, and be undone with them."""
    ahead(jumpy, n1=1)
    pid = jumpy.spawn(HOME, ["mosrun", "-q", "-A", "1h", "sleep", "1000"])
    jumpy.wait_for(lambda: jumpy.events(HOME, kind="checkpoint", pid=pid), "it is saved")
    ahead(jumpy, n1=0)
    jumpy.wait_for(lambda: jumpy.events(HOME, kind="checkpoint", outcome="saved", reason="the clock was set back"), "it is saved again")
