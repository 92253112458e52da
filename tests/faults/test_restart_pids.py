"""Resumed jobs get their old PIDs, whatever else starts at the same time."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import restart_home
from tests.support.faults.script_job import Script

pytestmark = pytest.mark.thorough

CURSOR = "/proc/sys/kernel/ns_last_pid"
JOB = "step a; echo $$ > result; : > done"
SHADOW = "echo 'raise SystemExit(9)' | tee select.py socket.py omtools.py"


def status(lab: LabUnderTest, pid: int) -> dict[str, str]:
    return dict(line.split(":\t", 1) for line in lab.path(HOME, f"/proc/{pid}/status").read_text().splitlines())


@pytest.mark.long
def test_neighbours_keep_their_pids_after_a_boot(own_lab: Callable[..., LabUnderTest]) -> None:
    """The first job's directory also has modules with the names of those that the recovery imports, and another user has the
    job's user ID as a name.
    """
    lab = own_lab("--set", "auto=none", nodes=2)
    lab.run(HOME, "echo 1000:x:4321:4321::/:/bin/sh >> /etc/passwd; echo 1000:x:4321: >> /etc/group", 0, check=True)
    jobs = []
    for name, setup in ("first", SHADOW), ("second", "true"), ("third", "true"):
        lab.run(HOME, f"echo 5000 > {CURSOR}", check=True)
        jobs.append(job := Script(lab, name, JOB, "-N n2", setup=setup, caller="kill -STOP $$; {} >/dev/null"))
        lab.wait_for(lambda job=job: status(lab, job.pid)["State"].startswith("T"), "it waits for the others")
    for job in jobs:
        lab.signal(HOME, job.pid, signal.SIGCONT)
    for job in jobs:
        job.at("a")
        job.save()
    restart_home(lab)
    lab.wait_for(lambda: len(lab.events(HOME, kind="recover")) == len(jobs), "all are resumed")
    assert {(e["pid"], e["outcome"]) for e in lab.events(HOME, kind="recover")} == {(job.pid, "stored") for job in jobs}
    for deputy in (status(lab, job.pid) for job in jobs):
        for process in deputy, status(lab, int(deputy["PPid"])):
            assert {*process["Uid"].split(), *process["Gid"].split()} == {"1000"}
            assert [int(process[f"Cap{kind}"], 16) for kind in ("Inh", "Prm", "Eff", "Amb")] == [0] * 4
    for job in jobs:
        job.go("a")
    assert [job.result() for job in jobs] == [f"{job.pid}\n" for job in jobs]


@pytest.mark.long
def test_a_recovery_by_hand_leaves_the_pids_after_the_jobs_free(own_lab: Callable[..., LabUnderTest]) -> None:
    """They are the likeliest to belong to the job that the user recovers next."""
    lab = own_lab("--set", "auto=none", nodes=2)
    lab.run(HOME, f"echo 5000 > {CURSOR}", check=True)
    job = Script(lab, "killed", JOB, "--keep 2 -N n2")
    job.at("a")
    job.save()
    lab.signal(HOME, job.pid, signal.SIGKILL)
    lab.wait_for(lambda: lab.events(HOME, kind="end", pid=job.pid), "it ends")
    name = lab.ask(HOME, "checkpoints")["checkpoints"][0]["checkpoint"].partition("/")[0]
    lab.run(HOME, f"echo 1000 > {CURSOR}", check=True)
    lab.spawn(HOME, ["mosctl", "recover", name], 1000)
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored"), "it is resumed")
    assert not job.pid <= int(lab.run(HOME, f"cat {CURSOR}", check=True).stdout) < job.pid + 200
