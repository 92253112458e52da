"""A job's file locks are free between the death of a helper at home and the job's restart, and its user is told."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.helpers import kill
from tests.support.faults.script_job import Script
from tests.support.waiting import some

pytestmark = pytest.mark.thorough

LOCK, SERVER, AGENT = "exec 9< lock; flock 9", "mig.agent.fileserver", "mig.agent.main"


@pytest.mark.parametrize(
    ("helper", "before", "after"), [(SERVER, LOCK, ":"), (SERVER, ":", ":"), *some([(SERVER, ":", LOCK), (AGENT, LOCK, ":")])]
)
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


def warnings(lab: LabUnderTest, node: str = HOME) -> int:
    return sum("file locks were free" in e["reason"] for e in lab.events(node, outcome="warning"))


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_lock_that_is_freed_while_the_keeper_is_silent(own_lab: Callable[..., LabUnderTest], is_killed: bool) -> None:
    """The job's own close needs no warning, even if the job is restarted later."""
    lab = own_lab("--set", "auto=none", nodes=2)
    text = f"{LOCK}; : > at-a; until [ -e go-a ]; do :; done; exec 9<&-; step b; echo ok > result; : > done"
    job = Script(lab, "locks", text, "-N", "n2", setup=": > lock")
    job.at("a")
    job.save()
    (row,) = lab.ask("n2", "guests", all=True)["guests"]
    lab.signal("n2", row["helper"], signal.SIGSTOP)
    try:
        kill(lab, "n2", "mig-cell") if is_killed else job.go("a")
        job.sh("flock lock true")
    finally:
        lab.signal("n2", row["helper"], signal.SIGCONT)
    if not is_killed:
        job.save()
        job.kill_host()
    lab.wait_for(lambda: lab.events(HOME, kind="move", outcome="arrived", was="stored"), "it runs again")
    job.go("a", "b")
    assert job.result() == "ok\n"
    assert warnings(lab) == is_killed


def test_a_job_with_locks_is_warned_after_a_reboot(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    job = Script(lab, "locks", f"{LOCK}; step a; echo ok > result; : > done", "-h", setup=": > lock")
    job.at("a")
    job.save()
    lab.kill(HOME)
    lab.start(HOME)
    lab.wait_for(lambda: lab.events(HOME, kind="move", outcome="arrived", was="stored"), "it runs again")
    job.go("a")
    assert job.result() == "ok\n"
    assert warnings(lab) == 1


@pytest.mark.long
def test_a_job_with_locks_is_warned_after_a_takeover(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=3)
    job = Script(lab, "locks", f"{LOCK}; step a", "-N", "n2", "--guard", "n3", setup=": > lock")
    job.at("a")
    last = f"/{job.save()}"
    lab.wait_for(lambda: any(c["checkpoint"].endswith(last) for c in lab.ask("n3", "checkpoints")["checkpoints"]), "its guard has that")
    lab.kill(HOME)
    lab.wait_for(lambda: lab.events("n3", kind="move", outcome="arrived", was="stored"), "it runs again")
    assert warnings(lab, "n3") == 1


HOLDS = """
import fcntl, mmap, os, sys
memory = mmap.mmap(fd := os.open("lock", os.O_RDWR), 1)
fcntl.lockf(fd, fcntl.LOCK_EX)
os.system(": > at-a; until [ -e go-a ]; do sleep 0.1; done")
if not os.fork():
    os.lockf(fd, os.F_TEST, 0)
    os._exit(0)
print("held" if os.wait()[1] else "free")
"""


def test_a_lock_on_a_mapped_file_is_held_again_after_a_reboot(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    job = Script(lab, "locks", f"python3 -Sc '{HOLDS}' > result 2> /dev/null; : > done", "-h", setup="echo > lock")
    job.at("a")
    job.save()
    lab.kill(HOME)
    lab.start(HOME)
    lab.wait_for(lambda: lab.events(HOME, kind="move", outcome="arrived", was="stored"), "it runs again")
    job.go("a")
    assert job.result() == "held\n"
