"""``mosctl export`` and ``resume``: a job continues on another node from a directory, and a file that is not right starts nothing."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from mig.checkpoints.export import sealed
from mig.kernel import procfs
from mig.kernel.ptrace import Tracee
from mig.trust import keys
from tests.support.faults.helpers import only
from tests.support.lab.helpers import GUESTS, PYTHON, migrate, numbers
from tests.support.lab.shared_directory import SHARED, periodic, share

TALLY = f"{PYTHON} {GUESTS}/tally.py log stop"


class Job:
    """A job of user 1000 in the directory that the nodes share, started on n1."""

    def __init__(self, lab: Any, shared: Path, command: str = f"exec {TALLY} 16 >out") -> None:
        self.lab, self.shared, self.file = lab, shared, shared / "saved" / "checkpoint"
        self.pid = lab.spawn("n1", f"exec 2>/dev/null; {command}", 1000, cwd=SHARED)
        self.wait_for_progress()

    def text(self, name: str) -> str:
        return (self.shared / name).read_text() if (self.shared / name).exists() else ""

    def wait_for_progress(self) -> None:
        self.lab.wait_for((log := self.shared / "log").exists, "the job's start")
        before = log.stat().st_size  # a node cannot see our process, and would take an open for a writer's
        self.lab.wait_for(lambda: log.stat().st_size > before + 10, "the job's progress")

    def run(self, node: str, command: str, uid: int = 1000, *, check: bool = False) -> Any:
        return self.lab.run(node, command, uid, cwd=SHARED, check=check)

    def export(self, node: str = "n1") -> None:
        self.run(node, f"mosctl export {self.pid} saved", check=True)
        assert not self.lab.alive(node, self.pid) and not self.lab.ask(node, "checkpoints")["checkpoints"]
        for each in ("n1", "n2"):
            self.lab.wait_for(lambda each=each: not self.lab.guests(each), "its keeper has exited")
            assert not self.lab.events(each, kind="lost"), "an orderly stop must not raise the alert OpenMosixGuestKilled"

    def finish(self, node: str, options: str = "") -> None:
        """Resume it on ``node``, and check that its results are those of one uninterrupted run."""
        resumed = self.lab.spawn(node, f"mosctl resume {options} saved; echo status $?", 1000, cwd=SHARED)
        self.lab.wait_for(lambda: "goes on" in (said := self.lab.output(node, resumed)) or "status" in said, "the resume")
        assert "status" not in self.lab.output(node, resumed), self.lab.output(node, resumed)
        self.wait_for_progress()
        (self.shared / "stop").touch()
        self.lab.wait_for(lambda: not self.lab.alive(node, resumed), "the job's exit")
        assert self.lab.output(node, resumed).endswith("status 37\n")
        assert self.text("out") == self.text("log") + "done\n" and numbers(self.text("log"))

    def refuses(self, status: int, said: str, command: str = "mosctl resume saved", uid: int = 1000) -> None:
        before = self.text("log"), sorted(self.file.parent.iterdir())
        done = self.run("n2", command, uid)
        assert done.returncode == status and said in " ".join(done.stderr.split()), done.stderr
        assert (self.text("log"), sorted(self.file.parent.iterdir())) == before
        assert not self.lab.ask("n2", "checkpoints")["checkpoints"]
        self.lab.wait_for(lambda: not self.lab.guests("n2"), "nothing runs")


@pytest.fixture
def start(own_lab: Any, tmp_path: Path) -> Callable[..., Job]:
    lab = own_lab("--set", "auto=none", nodes=2)
    shared = share(lab, tmp_path / "shared")
    return lambda *command: Job(lab, shared, *command)


@pytest.mark.thorough
def test_only_an_intact_checkpoint_resumes_and_only_for_its_owner(start: Callable[..., Job]) -> None:
    job = start()
    job.export()
    job.lab.kill("n1")
    intact = job.file.read_bytes()
    middle = len(intact) // 2
    for wrong, said in [
        (intact[:middle] + bytes([intact[middle] ^ 1]) + intact[middle + 1 :], "damaged or modified"),
        (intact[:-21], "truncated"),
        (intact + b"more", "damaged or modified"),
        (intact[:16] + b"00000000" + intact[24:], "lacks the cluster key"),
        (b"#!/bin/sh\n" * 10, "not an exported checkpoint"),
    ]:
        job.file.write_bytes(wrong)
        job.refuses(3, said)
    job.file.write_bytes(intact)
    for path in (job.file, job.file.parent):
        path.chmod(0o777)
    job.refuses(6, "belongs to user 1000", uid=1001)
    out = job.text("out")
    (job.shared / "out").write_text(f"x{out[1:]}")
    job.refuses(3, f"{SHARED}/out was changed")
    (job.shared / "out").write_text(out)
    job.finish("n2")
    job.refuses(3, "was resumed before")


def reseal(job: Job, change: Callable[[dict[str, Any]], None]) -> None:
    """Change the description in the job's file, as root of a node could, who has the cluster key."""
    known = keys.load(job.lab.path("n2", "/etc/mig/cluster.key"))
    with job.file.open("rb") as source:
        records = list(sealed.read(source, known))
    change(records[0]["about"])
    with job.file.open("wb") as to:
        sealed.write(to, known[0], records)


@pytest.mark.long
def test_a_resealed_checkpoint_does_not_make_its_user_another(start: Callable[..., Job]) -> None:
    job = start(f"exec {TALLY} >/dev/null")
    job.export()
    for path in (job.shared, *job.shared.rglob("*")):
        path.chmod(0o777)
    reseal(job, lambda about: about.update(groups=[6]))
    job.refuses(6, "in group 6")
    reseal(job, lambda about: about.update(uid=1001, gid=1001, groups=[]))
    job.refuses(6, "is user 1000's", uid=1001)


@pytest.mark.long
def test_a_tree_on_a_host_is_exported_twice(start: Callable[..., Job]) -> None:
    """Its file ``large`` is compared by samples and modification time, which the rollback must therefore restore."""
    grow = "exec >large; head -c 6M /dev/zero; until [ -e stop ]; do echo x; sleep 0.1; done"
    job = start(f"exec >out; ({grow}) & {TALLY}; exit $?")
    migrate(job.lab, job.pid, "n2")
    job.export()
    job.lab.spawn("n1", "mosctl resume saved", 1000, cwd=SHARED)
    job.wait_for_progress()
    job.pid = job.lab.ask("n1", "checkpoints")["checkpoints"][0]["pid"]
    job.export()
    job.finish("n2")


@pytest.mark.long
def test_a_failed_export_loses_nothing(start: Callable[..., Job]) -> None:
    job = start()
    assert job.run("n1", f"mosctl export {job.pid} /etc/saved").returncode == 4 and job.lab.alive("n1", job.pid)
    assert job.run("n1", f"mosctl export {job.pid} /tmp/saved", 1001).returncode == 6 and job.lab.alive("n1", job.pid)
    job.run("n1", "mkdir /mnt/small && mount -t tmpfs -o size=1m none /mnt/small", 0, check=True)
    done = job.run("n1", f"mosctl export {job.pid} /mnt/small")
    assert done.returncode == 4 and "No space left" in done.stderr and not list(job.lab.path("n1", "/mnt/small").iterdir())
    (row,) = job.lab.ask("n1", "checkpoints")["checkpoints"]
    job.run("n1", f"mosctl export {row['checkpoint']} saved", check=True)
    job.finish("n2")


@pytest.mark.long
def test_a_job_that_writes_to_a_pipe_runs_on(start: Callable[..., Job]) -> None:
    job = start(f"exec {TALLY} > >(setsid -f cat >out)")
    done = job.run("n1", f"mosctl export {job.pid} saved")
    assert done.returncode == 3 and "writes to pipe:" in done.stderr and not list(job.file.parent.iterdir())
    job.wait_for_progress()


@pytest.mark.long
def test_processes_that_outlive_a_failed_root_are_stopped_before_the_rollback(start: Callable[..., Job]) -> None:
    script = f"{TALLY} >out & until [ -e stop ]; do [ -e fail ] && exit 1; sleep 0.1; done; wait $!"
    job = start(f"exec mosrun -q -h -A 5s --keep 2 sh -c '{script}' >/dev/null")
    job.lab.wait_for(lambda: len(job.lab.ask("n1", "checkpoints")["checkpoints"]) == 2, "two checkpoints")
    (job.shared / "fail").touch()
    job.lab.wait_for(lambda: job.lab.events("n1", pid=job.pid, outcome="ended"), "the root's exit")
    (job.shared / "fail").unlink()
    name = job.lab.ask("n1", "checkpoints")["checkpoints"][-1]["checkpoint"]
    done = job.run("n1", f"mosctl recover {name}")
    assert done.returncode == 2 and "still run" in done.stderr, done.stderr
    job.run("n1", f"mosctl export {name} saved", check=True)
    job.lab.wait_for(lambda: not job.lab.guests("n1"), "the end of its other processes")
    job.finish("n2")


@pytest.mark.long
def test_mosbatch_keeps_a_directory_to_one_job(start: Callable[..., Job]) -> None:
    command = f"mosbatch run --output out saved {TALLY}"
    job = start(f"exec {command}")
    done = job.run("n2", command)
    assert done.returncode == 3 and "another job is using saved" in done.stderr
    job.lab.signal("n1", job.pid, signal.SIGUSR1)
    job.lab.wait_for(lambda: not job.lab.alive("n1", job.pid), "the export")
    job.refuses(2, "checkpoint of another command", f"{command} 2")
    job.finish("n2")


@pytest.mark.long
def test_a_reboot_does_not_restart_a_job_of_a_queue(start: Callable[..., Job]) -> None:
    job = start(f"exec mosbatch run -A 5s saved {TALLY}")
    lab = job.lab
    lab.spawn("n1", "exec mosrun -q -h -A 5s sleep 1000 >/dev/null 2>&1", 1000)

    def jobs(*, runs: bool) -> set[str]:
        return {row["comm"] for row in lab.ask("n1", "checkpoints")["checkpoints"] if row["runs"] == runs}

    lab.wait_for(lambda: len(jobs(runs=True)) == 2, "a checkpoint of both jobs")
    lab.kill("n1")
    lab.start("n1")
    lab.wait_for(lambda: lab.events("n1", kind="recover"), "the attempt to restart the other job")
    assert len(jobs(runs=False) - {"sleep"}) == 1
    assert not list(job.shared.glob("mosrun-*.out")), "a restart creates this file first"


@pytest.mark.long
def test_it_resumes_with_other_inodes_and_a_pid_that_is_taken(start: Callable[..., Job]) -> None:
    """As on a network file system, which has another device number on each node."""
    job = start(f"exec 3>/tmp/scratch; echo kept >&3; exec {TALLY} >out")
    job.export()
    job.run("n2", f"cp -a {SHARED} /srv/copy && cd / && mount --bind /srv/copy {SHARED}", 0, check=True)
    job.shared = job.lab.path("n2", "/srv/copy")
    leave_session = f"echo {job.pid - 1} >/proc/sys/kernel/ns_last_pid; setsid sh -c 'sleep 1000 &' >/dev/null 2>&1; true"
    job.lab.run("n2", leave_session, check=True)  # no process has the job's PID, but a session has it as its ID
    job.finish("n2")
    assert job.lab.path("n2", "/tmp/scratch").read_text() == "kept\n"


BATCH = f"mosbatch run -A 5s --output out saved {TALLY}"


def wait_for_export(job: Job, after: int) -> None:
    job.lab.wait_for(lambda: periodic(job.file.parent) > after, "a periodic checkpoint in the directory")
    job.wait_for_progress()


@pytest.mark.long
def test_a_batch_job_outlives_three_crashes(start: Callable[..., Job]) -> None:
    """The second follows its resume at once, and the third a checkpoint of the resumed job."""
    job = start(f"exec {BATCH}")
    lab = job.lab
    wait_for_export(job, 1)
    lab.kill("n1")
    for is_last in (False, True):
        run = lab.spawn("n2", f"exec {BATCH}", 1000, cwd=SHARED)
        lab.wait_for(lambda run=run: "resumed from" in lab.output("n2", run) or not lab.alive("n2", run), "the resume")
        assert "were rolled back" in lab.output("n2", run) and lab.alive("n2", run), lab.output("n2", run)
        job.wait_for_progress()
        if is_last:
            wait_for_export(job, 0)
        lab.kill("n2")
        lab.start("n2")
        share(lab, job.shared, "n2")
    job.finish("n2")
    assert not list(job.file.parent.glob("*run-*"))


@pytest.mark.long
def test_a_batch_job_that_crashes_before_its_first_export_starts_with_its_old_files(start: Callable[..., Job]) -> None:
    job = start(f"exec prlimit --fsize=100000:unlimited {BATCH}")  # too little for a checkpoint
    job.lab.kill("n1")
    assert not periodic(job.file.parent)
    run = job.lab.spawn("n2", f"{BATCH}; echo status $?", 1000, cwd=SHARED)
    job.lab.wait_for(lambda: "its changes to files were undone" in job.lab.output("n2", run), "the rollback")
    job.wait_for_progress()
    (job.shared / "stop").touch()
    job.lab.wait_for(lambda: "status 37" in job.lab.output("n2", run), "the job's exit")
    assert job.text("out") == job.text("log") + "done\n" and numbers(job.text("log"))


@pytest.mark.long
def test_a_crashed_batch_job_does_not_destroy_a_later_change(start: Callable[..., Job]) -> None:
    job = start(f"exec {BATCH}")
    wait_for_export(job, 0)
    job.lab.kill("n1")
    (job.shared / "edited").write_text("edited by hand\n")
    os.chown(job.shared / "edited", 1000, 1000)
    (job.shared / "edited").rename(job.shared / "log")
    job.refuses(3, f"{SHARED}/log: somebody else has put something in its place", BATCH)
    (run,) = job.file.parent.glob("run-*")
    run.chmod(0o777)
    job.refuses(3, "others may write to it", BATCH)


@pytest.mark.long
def test_a_resumed_job_has_the_cpus_and_limits_of_its_new_allocation(start: Callable[..., Job]) -> None:
    first, *_, last = sorted(os.sched_getaffinity(0))
    job = start(f"exec taskset -c {first} mosrun -q -h -A 1h {TALLY} >out")
    job.export()
    job.lab.spawn("n2", f"exec taskset -c {last} prlimit --nofile=100:200 mosctl resume saved", 1000, cwd=SHARED)
    job.wait_for_progress()
    script = "for p in $(pgrep -f '[t]ally.py'); do grep -h -e Cpus_allowed_list -e 'open files' /proc/$p/status /proc/$p/limits; done"
    rows = [line.split() for line in job.run("n2", script, 0, check=True).stdout.splitlines()]
    assert {row[-1] for row in rows if "Max" not in row} == {str(last)} and {row[-2] for row in rows if "Max" in row} == {"200"}


@pytest.mark.thorough
def test_a_job_with_locks_is_warned_after_an_import(start: Callable[..., Job]) -> None:
    job = start(f"exec 9> lock; flock 9; exec {TALLY} 16 >out")
    job.export()
    job.finish("n2")
    assert sum("file locks were free" in e["reason"] for e in job.lab.events("n2", outcome="warning")) == 1


@pytest.mark.thorough
def test_a_keeper_that_learns_of_the_stop_after_the_end_of_its_mount_reports_no_loss(start: Callable[..., Job]) -> None:
    job = start()
    job.run("n1", f"migrate --checkpoint {job.pid}", check=True)
    keeper, server = (only(job.lab, "n1", kind) for kind in ("mig.cell.keeper", "mig.agent.fileserver"))
    loop = Tracee(keeper, suspend_seccomp=False)  # only that thread; another one watches the mount
    loop.stop()
    try:
        os.kill(only(job.lab, "n1", "mig.agent.main"), signal.SIGTERM)
        job.lab.wait_for(lambda: procfs.state(server) in (None, "Z"), "the file server has stopped")
        job.lab.wait_for(lambda: not job.lab.alive("n1", job.pid), "the deputy has exited")
    finally:
        loop.detach()
    job.lab.wait_for(lambda: not job.lab.guests("n1"), "its keeper has exited")
    assert not job.lab.events("n1", kind="lost")
