"""The guests' share of the CPU on a machine with cgroup v2 alone, where systemd gives the cpu controller to groups and takes it again."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.kernel import uml

PROGRAM = """
import os, signal, time
from pathlib import Path
from types import SimpleNamespace as Plain

from omdiscd.owner import guest_share
from omtools import doctor
from mig.kernel import cgroup, cpu_control

ROOT = Path("/sys/fs/cgroup")
CELL = ROOT / "mig-cell-1"

def process(group, real_time=False):
    pid = os.fork()
    if not pid:
        if real_time:
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        while True:
            signal.pause()
    while real_time and os.sched_getscheduler(pid) != os.SCHED_FIFO:
        time.sleep(0.01)
    group.mkdir(parents=True)
    (group / "cgroup.procs").write_text(str(pid))
    return pid

def controller(sign):
    (ROOT / "cgroup.subtree_control").write_text(f"{sign}cpu")

def weight():
    return (CELL / "cpu.weight").read_text().strip()

state = Plain(host_pid=process(CELL / "guest"), home="elsewhere", state="running")
share = guest_share.GuestShare(Plain(keepers=lambda: [Plain(state=state)]), "here", 10)
"""


@pytest.mark.thorough
def test_the_weight_is_there_whenever_weights_are(tmp_path: Path) -> None:
    """Nobody is logged in, and no group has a weight; somebody logs in, and out again, and in."""
    uml.run(
        PROGRAM
        + """
assert not (CELL / "cpu.weight").exists()
share.apply()
assert (weight(), share.how) == ("11", "nice 10 together"), share.how
controller("-")
controller("+")
assert weight() == "100"
share.apply()
assert weight() == "11"
controller("-")
share.apply()
assert not (CELL / "cpu.weight").exists() and share.how == "as everybody for the moment"
controller("+")
share.apply()
assert (weight(), share.how) == ("11", "nice 10 together"), share.how
share.idle = True
share.apply()
assert (CELL / "cpu.idle").read_text() == "1\\n"
""",
        tmp_path,
    )


@pytest.mark.thorough
def test_real_time_threads_that_keep_weights_off_are_named(tmp_path: Path) -> None:
    uml.run(
        PROGRAM
        + """
fast = process(ROOT / "service", real_time=True)
share.apply()
assert share.how.startswith("as everybody: the kernel gives no weights to groups while python"), share.how
assert f"({fast}) has real-time threads" in share.how, share.how
(found,) = (c for c in doctor.diagnose() if c.name == "guests' share of the CPU")
assert found.ok is None and f"({fast})" in found.detail and "disable" in found.remedy, found
os.kill(fast, signal.SIGKILL)
os.waitpid(fast, 0)
share.apply()
assert not (CELL / "cpu.weight").exists()
guest_share.AGAIN = share._ask_at = 0.0
share.apply()
assert (weight(), share.how) == ("11", "nice 10 together"), share.how
""",
        tmp_path,
    )


@pytest.mark.thorough
def test_an_old_job_that_came_home_stays_in_its_cell(tmp_path: Path) -> None:
    """By its cell's group it is frozen when it moves again."""
    uml.run(
        PROGRAM
        + """
from omdiscd.balance.shares import Shares, TargetWeight

controller("+")
job = process(ROOT / "session")
shares = Shares(None, None, None)
assert shares._v1 is None
for home in (False, True):
    shares.apply([TargetWeight(state.host_pid, (state.host_pid,), 0.5, home), TargetWeight(job, (job,), 0.5, False)])
    assert cgroup.of(state.host_pid) == CELL / "guest", cgroup.of(state.host_pid)
    assert weight() == "50"
assert cgroup.of(job) == ROOT / f"mig-age-{job}"
assert (cgroup.of(job) / "cpu.weight").read_text() == "50\\n"
""",
        tmp_path,
    )
