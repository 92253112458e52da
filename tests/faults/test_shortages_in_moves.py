"""A node falls ill in the middle of a move, when the process stands still: it runs again, in one place, and can move on."""

from __future__ import annotations

import fcntl
import time

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job, events
from tests.support.faults.helpers import kill
from tests.support.faults.shortages import Illness, full_run, no_descriptors, no_pids
from tests.support.waiting import PATIENCE

TO = "n3"
UNDECIDED = ("after_freeze", "after_dump", "before_restore", "at_barrier", "before_commit")
DECIDED = ("after_commit", "before_running", "before_thaw")
AT_DESTINATION = ("before_restore", "at_barrier", "before_running", "before_thaw")
POINTS = {no_descriptors: UNDECIDED, no_pids: UNDECIDED + DECIDED, full_run: UNDECIDED + DECIDED}
"""A helper lacks descriptors only by its own use, which leaves it a reserve for a move that is decided."""
ILL_S = 3
CASES = [(ill, node, at, point) for ill in POINTS for at in (HOME, "n2") for node in dict.fromkeys((at, HOME, TO)) for point in POINTS[ill]]
EACH_KIND = (
    (no_descriptors, "n2", "n2", "after_dump"),
    (no_descriptors, HOME, "n2", "after_dump"),
    (no_pids, TO, HOME, "before_thaw"),
    (full_run, HOME, HOME, "after_commit"),
)


@pytest.mark.parametrize(
    ("ill", "node", "at", "point"), [pytest.param(*c, marks=pytest.mark.thorough if c in EACH_KIND else pytest.mark.long) for c in CASES]
)
def test_it_runs_again(lab: LabUnderTest, job: Job, faults: Faults, ill: Illness, node: str, at: str, point: str) -> None:
    if at != HOME:
        job.move(at)
    held = TO if point in AT_DESTINATION else at
    faults.set(held, point, "hang")
    move = Background(job, TO)
    faults.wait(held, point)
    with ill(lab, node):
        faults.clear(held, point)
        time.sleep(ILL_S)
    said = move.wait()
    assert said.returncode in (0, 4) and "unexpected error" not in said.stderr, said.stderr
    job.runs_once(at if said.returncode else TO)
    job.move("n2" if at == HOME else "home")
    job.end()


LISTER = """
import os, time
print("ready", flush=True)
while not os.path.exists("go"):
    time.sleep(0.01)
print(os.listdir("new"))
"""


@pytest.mark.thorough
def test_a_guest_lists_a_directory_while_home_is_out_of_threads(lab: LabUnderTest) -> None:
    lab.run(HOME, "mkdir -p /var/tmp/threads/new/entry", 1000, check=True)
    pid = lab.spawn(HOME, ["mosrun", "-q", "-N", "n2", "/usr/bin/python3", "-c", LISTER], 1000, cwd="/var/tmp/threads")
    lab.wait_for(lambda: lab.output(HOME, pid), "it runs")
    time.sleep(ILL_S)  # the timers of its start have ended
    with no_pids(lab, HOME):
        lab.path(HOME, "/var/tmp/threads/go").touch()
        time.sleep(ILL_S)
    lab.wait_for(lambda: not lab.alive(HOME, pid), "it ends")
    assert lab.output(HOME, pid).splitlines() == ["ready", "['entry']"]


LOCKER = """
import fcntl, os, time
file = open("lock")
print("ready", flush=True)
while not os.path.exists("go"):
    time.sleep(0.01)
fcntl.flock(file, fcntl.LOCK_EX)
print(os.path.exists("released"))
"""


@pytest.mark.thorough
def test_a_guest_waits_for_a_lock_while_home_is_out_of_threads(lab: LabUnderTest) -> None:
    lab.run(HOME, "mkdir /var/tmp/locker && touch /var/tmp/locker/lock", 1000, check=True)
    directory = lab.path(HOME, "/var/tmp/locker")
    with open(directory / "lock") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        pid = lab.spawn(HOME, ["mosrun", "-q", "-N", "n2", "/usr/bin/python3", "-c", LOCKER], 1000, cwd="/var/tmp/locker")
        lab.wait_for(lambda: lab.output(HOME, pid), "it runs")
        time.sleep(ILL_S)  # the timers of its start have ended
        with no_pids(lab, HOME):
            (directory / "go").touch()
            time.sleep(ILL_S)
        (directory / "released").touch()
    lab.wait_for(lambda: not lab.alive(HOME, pid), "it ends")
    assert lab.output(HOME, pid).splitlines() == ["ready", "True"]


@pytest.mark.long
@pytest.mark.parametrize("node", ["n2", HOME])
@pytest.mark.parametrize("ill", POINTS)
def test_in_the_pause_of_a_checkpoint(lab: LabUnderTest, job: Job, faults: Faults, ill: Illness, node: str) -> None:
    job.move("n2")
    faults.set("n2", "after_dump", "hang")
    save = Background(job, "--checkpoint")
    faults.wait("n2", "after_dump")
    with ill(lab, node):
        faults.clear("n2", "after_dump")
        time.sleep(ILL_S)
    assert "unexpected error" not in save.wait().stderr
    job.runs_once("n2")
    lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
    kill(lab, "n2", "mig-cell")
    job.until(lambda: any(e.get("was") == "stored" and e["outcome"] == "arrived" for e in events(lab, job, "move")), "it has a host")
    job.goes_on()
    job.check_lines()
    job.end()
