"""Debian 13's Slurm with ``proctrack/cgroup`` on cgroup v2, and a directory shared by NFS. vm1 is controller and NFS server."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.machines.kinds import SLURM
from tests.machines.machine import Machine
from tests.machines.pool import USER, Pool
from tests.support.lab.helpers import GUESTS, numbers
from tests.support.lab.slurm import CONFINING, documented

pytestmark = pytest.mark.parametrize("pool", SLURM, indirect=True)

SHARED = "/shared"
EXPORTED = "/srv/exported"
AS_USER = f"setpriv --reuid {USER} --regid {USER} --clear-groups"
LIMIT_MIB = 100
CONFIGURATION = """
ClusterName=machines
SlurmctldHost=vm1
SlurmUser=slurm
StateSaveLocation=/var/lib/slurm/slurmctld
SlurmdSpoolDir=/var/lib/slurm/slurmd
MailProg=/bin/true
MpiDefault=none
SelectType=select/cons_tres
SchedulerParameters=batch_sched_delay=0,sched_interval=5
SlurmdParameters=config_overrides
MessageTimeout=100
BatchStartTimeout=600
KillWait=600
SlurmdTimeout=150
NodeName=vm[1-2] CPUs=1 RealMemory=1000
PartitionName=all Nodes=vm[1-2] Default=YES
"""


def write(machine: Machine, path: str, text: str) -> None:
    machine.run(f"printf %s {shlex.quote(text)} >{path}")


class Cluster:
    """Slurm on both machines, with the lines of docs/slurm.md."""

    def __init__(self, pool: Pool) -> None:
        self.pool, self.run = pool, pool.home.run

    def start(self) -> None:
        self.pool.host.run(f"useradd --create-home --shell /bin/bash {USER}")
        self.run(f"install -d -o {USER} {EXPORTED} && exportfs -o rw,no_subtree_check,fsid=1 10.77.0.0/24:{EXPORTED}")

        def configure(machine: Machine) -> None:
            machine.put(Path(GUESTS, "tally.py"), "/srv/tally.py")
            write(machine, "/etc/slurm/slurm.conf", CONFIGURATION + CONFINING + documented("Prolog="))
            write(machine, "/etc/slurm/cgroup.conf", "ConstrainRAMSpace=yes\n")
            machine.run(f"mkdir {SHARED} && mount -t nfs4 vm1:{EXPORTED} {SHARED}")
            machine.run(f"systemctl restart {'slurmctld' if machine is self.pool.home else ''} slurmd")

        self.pool.both(configure)
        self.pool.home.wait_for(lambda: self.pool.home.try_run("sinfo -h -t idle -o %D").stdout.strip() == "2", what="two idle nodes")

    def submit(self, script: str, *options: str) -> int:
        """Submit a script as ann, and return the job's ID."""
        write(self.pool.home, "/srv/job", script if script.startswith("#!") else f"#!/bin/sh\n{script}\n")
        return int(self.run(f"cd {SHARED} && {AS_USER} sbatch --parsable {' '.join(options)} /srv/job"))

    def field(self, job: int, name: str) -> str:
        """Return one value of ``scontrol show job``."""
        return str(re.findall(rf"\s{name}=(\S*)", self.pool.home.try_run(f"scontrol show job {job}").stdout)[0])

    def text(self, name: str) -> str:
        """Return the contents of a shared file as the server has it, or "" if it does not exist."""
        return self.pool.home.try_run(f"cat {EXPORTED}/{name} 2>/dev/null").stdout

    def wait_for(self, job: int, state: str) -> None:
        """Wait until the job has this state. Fails at once if it ends in another."""

        def is_reached() -> bool:
            now = self.field(job, "JobState")
            assert now == state or now not in ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT"), (now, self.text(f"slurm-{job}.out"))
            return now == state

        self.pool.home.wait_for(is_reached, what=f"job {job} is {state}")

    def wait_for_progress(self) -> None:
        before = len(self.text("log"))
        self.pool.home.wait_for(lambda: len(self.text("log")) > before + 10, what="the job's progress", seen=lambda: self.text("*.out"))


@pytest.fixture(scope="session")
def running(pool: Pool) -> Cluster:
    cluster = Cluster(pool)
    cluster.start()
    return cluster


@pytest.fixture
def slurm(running: Cluster) -> Cluster:
    running.run(f"{AS_USER} rm -rf {SHARED}/*")
    return running


GREEDY = f"""echo $$ >root-pid
until [ -e grow ]; do echo step >>log; sleep 1; done
python3 -c 'memory = b"x" * ({2 * LIMIT_MIB} << 20)'
echo $? >status
until [ -e stop ]; do sleep 1; done
exit 37"""


def submit_and_move(slurm: Cluster) -> int:
    job = slurm.submit(GREEDY, "-w vm1", f"--mem={LIMIT_MIB}")
    slurm.wait_for_progress()
    slurm.pool.move(slurm.text("root-pid").strip(), "vm2")
    slurm.wait_for_progress()
    return job


def test_suspend_memory_limit_and_exit_status_reach_a_moved_job(slurm: Cluster) -> None:
    host = slurm.pool.host
    job = submit_and_move(slurm)
    assert f"/job_{job}/" in slurm.run(f"cat /proc/{slurm.text('root-pid').strip()}/cgroup")
    slurm.run(f"scontrol suspend {job}")
    events = "find /sys/fs/cgroup -path '*/mig-cell-*/guest/cgroup.events' -exec cat {} +"
    host.wait_for(lambda: "frozen 1" in host.try_run(events).stdout, what="the guest is frozen")
    slurm.run(f"scontrol resume {job}")
    slurm.wait_for_progress()
    slurm.run(f"{AS_USER} touch {SHARED}/grow")
    assert host.wait_for(lambda: slurm.text("status"), what="the end of its child") == "137\n"
    slurm.run(f"{AS_USER} touch {SHARED}/stop")
    slurm.wait_for(job, "FAILED")
    assert slurm.field(job, "ExitCode") == "37:0"


def test_cancel_ends_a_moved_job(slurm: Cluster) -> None:
    host = slurm.pool.host
    job = submit_and_move(slurm)
    slurm.run(f"scancel {job}")
    slurm.wait_for(job, "CANCELLED")
    host.wait_for(lambda: host.try_run(f"pgrep -u {USER}").returncode == 1, what="nothing is left on the host")


def test_a_guest_gives_way_to_a_job(slurm: Cluster) -> None:
    pool = slurm.pool
    guest = slurm.run(f"cd /; {AS_USER} setsid sleep 3000 </dev/null >/dev/null 2>&1 & echo $!")
    pool.home.wait_for(lambda: slurm.run(f"cat /proc/{guest}/comm") == "sleep", what="the guest's program")
    pool.move(guest, "vm2")
    job = slurm.submit("until mosctl pool | grep -q '0 guests run here'; do sleep 1; done; mosctl pool", "-w vm2")
    slurm.wait_for(job, "COMPLETED")
    assert "reserved for slurm" in slurm.text(f"slurm-{job}.out")
    pool.home.wait_for(lambda: pool.where(guest) == "vm1", what="the guest is at home")
    pool.host.wait_for(lambda: "slurm" not in pool.host.try_run("mosctl pool").stdout, what="vm2 accepts guests again")
    slurm.run(f"kill {guest}")


def test_a_job_outlives_its_time_limit_and_then_a_crash_of_its_node(slurm: Cluster) -> None:
    """It starts on vm1, requeues itself to vm2, and completes on vm1 after vm2 has stopped. So this test must be the last."""
    pool = slurm.pool

    def resume_on(machine: Machine, times: int) -> None:
        slurm.wait_for(job, "PENDING")
        slurm.run(f"scontrol update job={job} StartTime=now TimeLimit=60 ReqNodeList={machine.name}")
        slurm.wait_for(job, "RUNNING")
        pool.home.wait_for(
            lambda: slurm.text(out).count("resumed from") == times or slurm.field(job, "JobState") != "RUNNING", what="the resume"
        )
        assert (slurm.field(job, "JobState"), slurm.field(job, "BatchHost")) == ("RUNNING", machine.name), slurm.text(out)
        slurm.wait_for_progress()

    script = documented("#!/bin/sh").replace("./simulate input.dat", "python3 /srv/tally.py log stop")
    job = slurm.submit(re.sub(r"-A \d+", "-A 1", script), "-w vm1", "--mem=500")
    out = f"slurm-{job}.out"
    slurm.wait_for_progress()
    slurm.run(f"scontrol update node=vm1 State=DRAIN Reason=test; scontrol update job={job} TimeLimit=5")
    resume_on(pool.host, 1)

    periodic = f"ls {EXPORTED}/saved-{job}/run-*/checkpoint-*"
    pool.home.wait_for(lambda: pool.home.try_run(periodic).returncode == 0, what="a periodic checkpoint in the shared directory")
    slurm.wait_for_progress()
    pool.host.order("stop")
    slurm.run("scontrol update node=vm1 State=RESUME")
    resume_on(pool.home, 2)  # after SlurmdTimeout, when NFS has released the locks of vm2

    slurm.run(f"{AS_USER} touch {SHARED}/stop")
    slurm.wait_for(job, "FAILED")
    assert slurm.field(job, "ExitCode") == "37:0"
    assert slurm.text("result.txt") == slurm.text("log") + "done\n" and numbers(slurm.text("log"))
