"""The pool beside Debian's Slurm, configured as docs/slurm.md says."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.lab.helpers import COUNT, GUESTS, PYTHON, migrate, numbers, where
from tests.support.lab.shared_directory import SHARED, periodic
from tests.support.lab.slurm import CONFINING, PLAIN, Slurm, documented, own_cgroups


@pytest.fixture
def slurm(request: pytest.FixtureRequest, own_lab: Any, tmp_path: Path) -> Iterator[Slurm]:
    lab, plugins = own_lab("--set", "auto=none"), getattr(request, "param", PLAIN)
    with own_cgroups(lab) if plugins == CONFINING else contextlib.nullcontext():
        yield Slurm(lab, tmp_path / "shared", plugins + documented("PreemptType="))


both_trackers = pytest.mark.parametrize("slurm", [PLAIN, CONFINING], ids=["linuxproc", "cgroup"], indirect=True)
with_cgroups = pytest.mark.parametrize("slurm", [CONFINING], ids=["cgroup"], indirect=True)


def why_not(lab: Any, node: str) -> str:
    return str(lab.ask(node, "pool")["pool"]["why_not"])


def test_a_guest_leaves_when_a_job_starts(slurm: Slurm) -> None:
    lab = slurm.lab
    guest = lab.spawn("n1", "exec sleep 1000")
    lab.wait_for(lambda: lab.path("n1", f"/proc/{guest}/comm").read_text() == "sleep\n", "the guest's program")
    migrate(lab, guest, "n2")
    script = "until mosctl pool | grep -q '0 guests run here'; do sleep 0.1; done; mosctl pool"  # a job does not wait for a small guest
    said = lab.run("n1", ["srun", "-w", "n2", "sh", "-c", script], 1000, cwd=SHARED, check=True).stdout
    assert "reserved for slurm" in said and "0 guests run here" in said
    lab.wait_for(lambda: where(lab, guest) in ("n1", "n3") and not why_not(lab, "n2"), "the guest runs elsewhere, and n2 is open again")


@pytest.mark.thorough
def test_an_idle_node_works_for_the_pool_and_gives_way(slurm: Slurm) -> None:
    lab = slurm.lab
    guest = lab.spawn("n1", f"exec {COUNT} 0.05 0 /tmp/stop")
    lab.wait_for(lambda: lab.output("n1", guest), "the guest's output")
    migrate(lab, guest, "n2")
    script = "until mosctl pool | grep '0 guests run here'; do sleep 0.1; done; until [ -e stop-$SLURM_JOB_ID ]; do sleep 0.1; done"
    first, second = (slurm.submit(script, "-w", "n2") for _ in range(2))
    for job in (first, second):
        assert "0 guests run here" in lab.wait_for(lambda job=job: slurm.text(f"slurm-{job}.out"), "the job's output")
    lab.wait_for(lambda: where(lab, guest) in ("n1", "n3"), "home knows the guest's new node")
    (slurm.shared / f"stop-{first}").touch()
    slurm.wait_for(first, "COMPLETED")
    assert why_not(lab, "n2") == "reserved for slurm"
    (slurm.shared / f"stop-{second}").touch()
    lab.wait_for(lambda: not why_not(lab, "n2"), "n2 accepts guests after its last job")
    lab.path("n1", "/tmp/stop").touch()
    lab.wait_for(lambda: not lab.alive("n1", guest), "the guest's exit")
    assert numbers(lab.output("n1", guest).partition("\n")[2])


def submit_resumable(slurm: Slurm, *options: str) -> int:
    """Submit the script of the manual, with a job of two processes and a short interval, and wait until it computes."""
    script = documented("#!/bin/sh").replace("./simulate input.dat", f"sh -c '{PYTHON} {GUESTS}/tally.py log stop 16; exit $?'")
    job = slurm.submit(re.sub(r"-A \d+", "-A 5s", script), *options)
    wait_for_progress(slurm)
    return job


def wait_for_progress(slurm: Slurm, name: str = "log") -> None:
    """Does not open the file: a node cannot see our process, and must take it for a writer, which forbids a rollback after a crash."""
    slurm.lab.wait_for((file := slurm.shared / name).exists, "the job's start")
    before = file.stat().st_size
    slurm.lab.wait_for(lambda: file.stat().st_size > before + 10, "the job's progress")


def finish_elsewhere(slurm: Slurm, job: int, first: str) -> None:
    """Cut the power of the requeued job's ``first`` node, and check that the job completes on the other as if it had never stopped."""
    lab = slurm.lab
    lab.wait_for(lambda: (slurm.shared / f"saved-{job}/checkpoint").exists() and slurm.field(job, "JobState") == "PENDING", "the requeue")
    assert not lab.ask(first, "checkpoints")["checkpoints"]
    lab.kill(first)
    finish_requeued(slurm, job, first)


def finish_requeued(slurm: Slurm, job: int, first: str) -> None:
    lab = slurm.lab
    slurm.admin(f"scontrol update job={job} StartTime=now; scontrol update partition=low State=UP")
    lab.wait_for(lambda: "resumed from" in slurm.text(f"slurm-{job}.out") or slurm.field(job, "JobState") == "FAILED", "the resume")
    assert slurm.field(job, "JobState") == "RUNNING", slurm.text(f"slurm-{job}.out")
    wait_for_progress(slurm)
    second = slurm.field(job, "BatchHost")
    assert second != first and {g["where"] for g in lab.guests(second)} == {second}
    (slurm.shared / "stop").touch()
    slurm.wait_for(job, "FAILED")
    assert slurm.field(job, "ExitCode") == "37:0"
    assert slurm.text("result.txt") == slurm.text("log") + "done\n" and numbers(slurm.text("log"))
    assert not lab.ask(second, "checkpoints")["checkpoints"]


@pytest.mark.long
def test_a_job_outlives_its_time_limit_and_its_node(slurm: Slurm) -> None:
    job = submit_resumable(slurm)
    first = slurm.field(job, "BatchHost")
    slurm.admin(f"scontrol update partition=low State=DOWN; scontrol update node={first} State=DRAIN Reason=test")
    slurm.admin(f"scontrol update job={job} TimeLimit=5")  # the script asks for its signal this many minutes before the limit
    finish_elsewhere(slurm, job, first)


@pytest.mark.long
@both_trackers
def test_a_preempted_job_continues_on_another_node(slurm: Slurm) -> None:
    job = submit_resumable(slurm, "-c", "2")
    first = slurm.field(job, "BatchHost")
    slurm.lab.wait_for(lambda: any(not c["checkpoint"].endswith(("/1", "/2")) for c in slurm.lab.ask(first, "checkpoints")["checkpoints"]))
    slurm.admin("scontrol update partition=low State=DOWN")
    slurm.wait_for(slurm.submit("true", "-p", "high", "-c", "2", "-w", first), "COMPLETED")
    slurm.admin(f"scontrol update node={first} State=DRAIN Reason=test")
    finish_elsewhere(slurm, job, first)


@pytest.mark.thorough
def test_a_job_outlives_a_crash_of_its_node(slurm: Slurm) -> None:
    job = submit_resumable(slurm)
    first = slurm.field(job, "BatchHost")
    slurm.lab.wait_for(lambda: periodic(slurm.shared / f"saved-{job}") > 1, "its second checkpoint in the shared directory")
    for _ in range(4):  # past a renewal of its lease
        wait_for_progress(slurm)
    slurm.lab.kill(first)
    slurm.admin(f"scontrol update node={first} State=DOWN Reason=test")  # as Slurm does by itself after SlurmdTimeout
    slurm.wait_for(job, "PENDING")
    finish_requeued(slurm, job, first)


LIMIT_MIB = 100
TREE = """trap 'wait; exit 1' TERM
sh -c 'trap "echo terminated >child; exit" TERM; echo $$ >child-pid; while :; do echo step >>log; sleep 0.05; done' 2>/dev/null &
echo $$ >root-pid
until [ -e stop ]; do sleep 0.05; done; kill $!; exit 37"""


def submit_and_move(slurm: Slurm, script: str = TREE) -> int:
    """Start a script with a child on n2, and move both to n1, which is not a node of Slurm."""
    job = slurm.submit(script, "-w", "n2", f"--mem={LIMIT_MIB}")
    wait_for_progress(slurm)
    migrate(slurm.lab, int(slurm.lab.wait_for(lambda: slurm.text("root-pid"))), "n1", node="n2")
    return job


def states(slurm: Slurm) -> list[str]:
    """Return the states of the job's two shells on n1."""
    rows = [line.split(None, 1) for line in slurm.admin("ps -u 1000 -o state=,args= || true").splitlines()]
    return [state for state, command in rows if "slurm_script" in command or "child-pid" in command]


def is_suspended(slurm: Slurm) -> bool:
    """Return whether the job's shells on n1 are stopped, or frozen as their deputies are with proctrack/cgroup."""
    is_frozen = "frozen 1" in slurm.admin("cat $(findmnt -rno TARGET -t cgroup2)/mig-cell-*/guest/cgroup.events")
    return bool(now := states(slurm)) and (is_frozen or set(now) <= {"T", "D"})


@pytest.mark.long
@both_trackers
def test_suspend_resume_and_the_exit_status_reach_a_moved_job(slurm: Slurm) -> None:
    job = submit_and_move(slurm)
    slurm.admin(f"scontrol suspend {job}")
    slurm.lab.wait_for(lambda: is_suspended(slurm), "all its processes are stopped or frozen")
    slurm.admin(f"scontrol resume {job}")
    wait_for_progress(slurm)
    (slurm.shared / "stop").touch()
    slurm.wait_for(job, "FAILED")
    assert slurm.field(job, "ExitCode") == "37:0"


@pytest.mark.long
@pytest.mark.parametrize(("command", "state"), [("scancel {}", "CANCELLED"), ("scontrol update job={} EndTime=now+5", "TIMEOUT")])
def test_cancel_and_time_limit_reach_every_process_of_a_moved_job(slurm: Slurm, command: str, state: str) -> None:
    job = submit_and_move(slurm)
    slurm.admin(command.format(job))
    slurm.lab.wait_for(lambda: slurm.text("child") == "terminated\n", "the child's SIGTERM")
    slurm.wait_for(job, state)
    slurm.lab.wait_for(lambda: not states(slurm), "nothing is left on the host")


@pytest.mark.long
@with_cgroups
@pytest.mark.parametrize(("command", "state"), [("scancel {}", "CANCELLED"), ("scontrol update job={} EndTime=now+5", "TIMEOUT")])
def test_cancel_and_time_limit_end_every_process_in_the_cgroup(slurm: Slurm, command: str, state: str) -> None:
    """With this plug-in only the script gets SIGTERM, so it must not wait for its child."""
    job = submit_and_move(slurm, TREE.partition("\n")[2])
    assert states(slurm)
    slurm.admin(command.format(job))
    slurm.wait_for(job, state)
    slurm.lab.wait_for(lambda: not states(slurm), "nothing is left on the host")


GREEDY = f"""echo $$ >root-pid
until [ -e grow ]; do echo step >>log; sleep 0.05; done
{PYTHON} -c 'memory = b"x" * ({2 * LIMIT_MIB} << 20)'
echo $? >status"""


@pytest.mark.long
@with_cgroups
@pytest.mark.parametrize("route", [["n1"], ["n1", "home"], ["n1", "n3"]], ids="-".join)
def test_a_move_does_not_lift_the_memory_limit(slurm: Slurm, route: list[str]) -> None:
    slurm.submit(GREEDY, "-w", "n2", f"--mem={LIMIT_MIB}")
    wait_for_progress(slurm)
    for to in route:
        migrate(slurm.lab, int(slurm.text("root-pid")), to, node="n2")
    (slurm.shared / "grow").touch()
    assert slurm.lab.wait_for(lambda: slurm.text("status"), "the end of its child") == "137\n"


@pytest.mark.long
@with_cgroups
def test_a_job_keeps_its_memory_limit_after_a_crash(slurm: Slurm) -> None:
    (slurm.shared / "greedy").write_text(GREEDY)
    job = slurm.submit("exec mosbatch run -A 5s saved sh greedy", "--requeue", "--open-mode=append", f"--mem={LIMIT_MIB}")
    slurm.lab.wait_for(lambda: periodic(slurm.shared / "saved"), "its checkpoint in the shared directory")
    slurm.lab.kill(first := slurm.field(job, "BatchHost"))
    slurm.admin(f"scontrol update node={first} State=DOWN Reason=test")
    slurm.wait_for(job, "PENDING")
    slurm.admin(f"scontrol update job={job} StartTime=now")
    slurm.lab.wait_for(lambda: "resumed from" in slurm.text(f"slurm-{job}.out"), "the resume")
    (slurm.shared / "grow").touch()
    assert slurm.lab.wait_for(lambda: slurm.text("status"), "the end of its child") == "137\n"


@pytest.mark.long
@with_cgroups
def test_a_daemon_on_a_host_ends_with_its_job(slurm: Slurm) -> None:
    """It has left its session, outlives the root of its guest, and ignores SIGTERM."""
    daemon = "trap '' TERM; while :; do echo step >>log; sleep 0.05; done; : child-pid"
    (slurm.shared / "daemon").write_text(f'setsid sh -c "{daemon}" &')
    job = slurm.submit("mosrun -N n1 sh daemon; until [ -e stop ]; do sleep 0.05; done", "-w", "n2")
    wait_for_progress(slurm)
    assert states(slurm)
    (slurm.shared / "stop").touch()
    slurm.wait_for(job, "COMPLETED")
    slurm.lab.wait_for(lambda: not states(slurm), "nothing is left on the host")
