"""Helpers of a guest are killed: it goes on in one place, or home tells that it is lost.  It never takes their end for an answer."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig.kernel import libc, procfs
from mig.kernel.ready import readable
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job, events, nothing_left
from tests.guests.build import Guests
from tests.support.faults.checkpointed_job import Expected, Surviving, expected
from tests.support.faults.helpers import FATAL, end_standby, helpers, kill, kill_one
from tests.support.lab.desktop import back_on_n2, configure, expel_from_n2, stored
from tests.support.lab.helpers import GUESTS, servant, where
from tests.support.waiting import PATIENCE

__all__ = ["expected"]  # a fixture


@pytest.mark.parametrize(("node", "kind"), [(HOME, "mig.agent.fileserver"), ("n2", "mig-cell")], ids=lambda x: x.rpartition(".")[2])
def test_a_guest_that_cannot_go_on(lab: LabUnderTest, job: Job, node: str, kind: str) -> None:
    """It would end by SIGBUS, or go on with what it could not write."""
    job.move("n2")
    kill(lab, node, kind)
    job.until(job.gone, "it ends")
    assert len(events(lab, job, "lost")) == 1 and not events(lab, job, "end")
    assert "ERROR" not in lab.output(HOME, job.pid)
    job.check_lines()
    nothing_left(lab)


@pytest.mark.thorough
def test_home_s_files_are_gone_while_it_is_about_to_move_on(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    job.move("n2")
    faults.set("n2", "before_freeze", "hang")
    move = Background(job, "n3")
    faults.wait("n2", "before_freeze")
    kill(lab, HOME, "mig.agent.fileserver")
    job.until(job.gone, "it ends")
    assert len(events(lab, job, "lost")) == 1 and move.wait().returncode == 4
    nothing_left(lab)


@pytest.mark.thorough
@pytest.mark.parametrize("outcome", ["arrives", "is rolled back"])
def test_home_s_files_are_gone_after_the_commit(lab: LabUnderTest, job: Job, faults: Faults, outcome: str) -> None:
    """Accesses to them must fail, because the source's keeper makes some too. Its frozen original must never see such a failure."""
    job.move("n2")
    job.runs_once("n2")
    (original,) = job.copies()
    faults.set(HOME, "before_running", "hang")
    move = Background(job, "home")
    faults.wait(HOME, "before_running")
    kill(lab, HOME, "mig.agent.fileserver")
    assert subprocess.run(["stat", f"/proc/{original}/root/tmp/none"], capture_output=True, timeout=PATIENCE, check=False).returncode
    assert original in job.copies()
    if outcome == "arrives":
        faults.clear(HOME, "before_running")
        assert move.wait().returncode == 0
        job.runs_once(HOME)
        job.end()
    else:
        kill(lab, HOME, "mig.cell.keeper")
        assert move.wait().returncode == 4
        job.until(lambda: job.gone() and events(lab, job, "lost"), "it ends, and home tells of it")
        assert "ERROR" not in lab.output(HOME, job.pid)
        nothing_left(lab)


@pytest.mark.thorough
def test_its_memory_is_lost_while_the_copy_waits_for_go(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """The destination must abort, or the original would stay frozen and in doubt."""
    faults.set(HOME, "after_commit", "hang")
    move = Background(job, "n2", "--mode", "post-copy")
    faults.wait(HOME, "after_commit")
    victims = [h.pid for h in helpers(lab) if h.kind in ("mig-pager", "mig-guardian")]
    for sig in (signal.SIGSTOP, signal.SIGKILL):
        for pid in victims:
            os.kill(pid, sig)
    job.until(lambda: "n2" not in job.copies().values(), "the copy is killed")
    faults.clear(HOME, "after_commit")
    assert move.wait().returncode == 4
    job.runs_once(HOME)
    job.end()


@pytest.mark.thorough
def test_the_pager_dies_at_its_start(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """Its fd holders keep its connection to the keeper open."""
    faults.set("n2", "before_connected", "die")
    said = job.migrate("n2", "--mode", "post-copy", "--json")
    faults.clear("n2", "before_connected")
    assert said.returncode == 0 and "the pager did not start: it has died" in said.stdout, said
    job.until(lambda: not any(h.kind == "mig-guardian" for h in helpers(lab)), "its fd holders are gone")
    job.runs_once("n2")
    job.end()


def test_who_leads_the_session_of_its_terminal(lab: LabUnderTest) -> None:
    """The guest gets a SIGHUP then, which is not its user's."""
    shell = lab.pty(HOME, ["bash", "--norc", "-i"])
    shell.sendline("sleep 1000 & echo pid=$!; wait $!; echo status=$?")
    shell.expect(r"pid=(\d+)\r\n")
    pid = int(shell.match[1])
    lab.run(HOME, ["migrate", str(pid), "n2"], check=True)
    kill(lab, "n2", "mig-foster")
    shell.expect(r"status=(\d+)\r\n")
    assert int(shell.match[1]) == 128 + signal.SIGKILL
    assert lab.events(HOME, kind="lost", pid=pid) and not lab.events(HOME, kind="end", pid=pid)


@pytest.mark.thorough
def test_the_file_server_dies_in_the_pause(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """The dump fails for that while CRIU is at work."""
    faults.set(HOME, "after_freeze", "hang")
    move = Background(job, "n2")
    faults.wait(HOME, "after_freeze")
    kill(lab, HOME, "mig.agent.fileserver")
    faults.clear(HOME, "after_freeze")
    assert move.wait().returncode == 4
    job.runs_once(HOME)
    job.move("n2")
    job.end()


@pytest.mark.parametrize("point", ["before_running", pytest.param("before_restore", marks=pytest.mark.thorough)])
def test_its_foster_parent_dies_before_it_is_accepted(lab: LabUnderTest, faults: Faults, point: str) -> None:
    """It has not run there, so it goes on where it was."""
    with servant(lab) as s:
        child = s.ask("__import__('subprocess').Popen(['sleep', '1000']).pid")
        faults.set("n2", point, "hang")
        with ThreadPoolExecutor(1) as background:
            move = background.submit(lab.run, HOME, ["migrate", str(child), "n2"])
            faults.wait("n2", point)
            kill(lab, "n2", "mig-foster")
            lab.wait_for(lambda: not any(h.kind == "mig-foster" for h in helpers(lab)), "it is dead")
            faults.clear("n2", point)
            assert move.result().returncode == 4 and "the cell exited unexpectedly; still running on n1" in move.result().stderr
        lab.run(HOME, ["migrate", str(child), "n2"], check=True)
        lab.signal(HOME, child, signal.SIGKILL)
    nothing_left(lab)


def test_its_foster_parent_dies_as_it_is_let_run(lab: LabUnderTest, faults: Faults) -> None:
    """Nobody can tell its keeper whether it runs."""
    with servant(lab) as s:
        child = s.ask("__import__('subprocess').Popen(['sleep', '1000']).pid")
        faults.set("n2", "before_thaw", "hang")
        with ThreadPoolExecutor(1) as background:
            background.submit(lab.run, HOME, ["migrate", str(child), "n2"])
            faults.wait("n2", "before_thaw")
            kill(lab, "n2", "mig-foster")
            faults.clear("n2", "before_thaw")
        lab.wait_for(lambda: lab.events(HOME, kind="lost", pid=child), "home tells of the loss")
    nothing_left(lab)


@pytest.mark.thorough
def test_its_agent_dies_as_it_first_arrives(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """Home knows of no guest yet, only of a frozen original."""
    faults.set("n2", "after_go", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "after_go")
    kill(lab, HOME, "mig.agent.main")
    faults.clear("n2", "after_go")
    assert "lost with its helper" in move.wait().stderr
    job.until(lambda: job.gone() and events(lab, job, "lost"), "it ends, and home tells of it")
    assert [(e["comm"], e["from"]) for e in events(lab, job, "lost")] == [("verify", "n2")]
    nothing_left(lab)


def test_no_child_of_a_lost_guest_goes_on_at_home(lab: LabUnderTest, faults: Faults) -> None:
    """It would do once more what it has done on the host."""
    pid = lab.spawn(HOME, ["sh", "-c", "sleep 1000; :"])
    child = int(lab.wait_for(lambda: lab.run(HOME, ["pgrep", "-P", str(pid)]).stdout, "it has a child"))
    faults.set("n2", "after_go", "hang")
    with ThreadPoolExecutor(1) as background:
        background.submit(lab.run, HOME, ["migrate", str(pid), "n2"])
        faults.wait("n2", "after_go")
        kill(lab, HOME, "mig.agent.main")
        faults.clear("n2", "after_go")
    nothing_left(lab)
    assert not lab.alive(HOME, pid) and not lab.alive(HOME, child)


def test_the_converter_dies_before_its_turn(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """Without a deputy the guest would get no signal, and end as by SIGKILL whatever its status is."""
    faults.set("n2", "before_running", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "before_running")
    kill(lab, HOME, "mig.deputy.convert_main")
    faults.clear("n2", "before_running")
    assert move.wait().returncode == 0
    job.runs_once("n2")
    job.end()


@pytest.mark.thorough
def test_its_agent_dies_during_the_conversion(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """The conversion's journal is removed, although the agent never reads the converter's reply."""
    faults.set("n2", "after_go", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "after_go")
    pids = {h.kind: h.pid for h in helpers(lab) if h.guest == job.pid}
    agent, converter = pids["mig.agent.main"], pids["mig.deputy.convert_main"]
    with socket.socket(fileno=libc.pidfd_getfd(converter, int(procfs.cmdline(converter)[3]))) as requests:
        os.kill(converter, signal.SIGSTOP)
        lab.wait_for(lambda: procfs.state(converter) == "T", "the converter is stopped")
        faults.clear("n2", "after_go")
        lab.wait_for(lambda: readable(requests, seconds=0), "the agent has asked for the conversion")
    os.kill(agent, signal.SIGSTOP)
    os.kill(converter, signal.SIGCONT)
    lab.wait_for(lab.path(HOME, f"/run/mig/conversions/{job.pid}.json").exists, "the conversion has begun")
    os.kill(agent, signal.SIGKILL)
    assert move.wait().returncode
    job.until(lambda: job.gone() and events(lab, job, "lost"), "it ends, and home tells of it")
    nothing_left(lab)


@pytest.mark.thorough
def test_the_cgroup_of_a_cell_that_nobody_has_removed(lab: LabUnderTest, job: Job) -> None:
    """It goes; that of a guest stays, even if somebody has cleared away the directory that belongs to it."""
    job.move("n2")
    left = Path(lab.lab.node_cgroup(lab.lab.node("n2")).path) / "mig-cell-1-2-3"
    lab.run("n2", "mv /run/mig/work/*.destination /run/mig", check=True)
    (left / "guest").mkdir(parents=True)
    lab.wait_for(lambda: not left.exists(), "it is removed")
    lab.run("n2", "mv /run/mig/*.destination /run/mig/work", check=True)
    job.runs_once("n2")
    job.end()


@pytest.mark.thorough
@pytest.mark.parametrize("owner", ["true", "touch owner"], ids=["missing", "empty"])
def test_a_work_directory_that_names_no_owner(lab: LabUnderTest, owner: str) -> None:
    """Its helper was killed while creating or removing it."""
    half = "/run/mig/work/1-2-3.source"
    lab.run(HOME, f"mkdir -p -m 700 /run/mig/work; mkdir -p {half}/img && cd {half} && {owner} && touch -d '-1 min' .", check=True)
    nothing_left(lab)


def sweep_without_owner(lab: LabUnderTest, node: str, base: str) -> None:
    """Delete the owner file of the guest's work directory in ``base``, and wait until a whole sweep has seen that."""
    lab.run(node, f"cd {base}/*.destination && rm owner && touch -d '-1 min' .", check=True)
    for marker in (f"{base}/first.source", f"{base}/second.source"):
        lab.run(node, f"mkdir {marker} && echo 99999 1 x > {marker}/owner", check=True)
        lab.wait_for(lambda marker=marker: not lab.path(node, marker).exists(), "omdiscd has swept")


@pytest.mark.thorough
def test_a_guest_outlives_the_owner_file_of_its_work_directory(lab: LabUnderTest, job: Job) -> None:
    """A cleaner of temporary files may delete that."""
    job.move("n2")
    end_standby(lab)  # an idle keeper has a work directory too
    lab.wait_for(lambda: len(os.listdir(lab.path("n2", "/run/mig/work"))) == 1, "only the guest's is left")
    sweep_without_owner(lab, "n2", "/run/mig/work")
    job.runs_once("n2")
    job.end()


@pytest.mark.thorough
def test_a_stored_guest_outlives_the_owner_file_of_its_work_directory(own_lab: Callable[..., LabUnderTest]) -> None:
    """It has no cell. A directory that is nobody's is removed once the node has no guests."""
    lab = own_lab("--set", "auto=none", nodes=2)
    configure(lab, HOME, mem_total="1000000")
    with servant(lab) as s:
        s.move("n2")
        assert expel_from_n2(lab, s.pid) == "stored"
        sweep_without_owner(lab, HOME, "/var/lib/mig/stored")
        assert stored(lab)
        lab.run(HOME, "cd /var/lib/mig/stored && mkdir 1-2-3.destination && touch -d '-1 min' 1-2-3.destination", check=True)
        back_on_n2(lab, s.pid)
        assert s.ask("1") == 1 and s.end() == 0
    lab.wait_for(lambda: not stored(lab), "nothing is left on the disk")


def test_names_that_a_killed_dump_helper_has_made(lab: LabUnderTest, faults: Faults) -> None:
    """A deleted file that has another name gets one more for the restore, which it loses when there will be none."""
    with servant(lab) as s:
        s.do("os.mkdir('/tmp/names'); f = open('/tmp/names/a', 'w'); os.link('/tmp/names/a', '/tmp/names/b'); os.unlink('/tmp/names/a')")
        faults.set(HOME, "after_dump", "hang")
        faults.set("n2", "before_restore", "fail")
        with ThreadPoolExecutor(1) as background:
            move = background.submit(lab.run, HOME, ["migrate", str(s.pid), "n2"])
            faults.wait(HOME, "after_dump")
            names = lab.run(HOME, ["ls", "/tmp/names"]).stdout.split()
            kill(lab, HOME, "mig.criu.dump_helper")
            faults.clear(HOME, "after_dump")
            assert move.result().returncode == 4 and len(names) == 2, names
        assert s.ask("os.listdir('/tmp/names')") == ["b"]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["mig.agent.fileserver", "mig-cell", "mig.cell.checkpoint_keeper"], ids=lambda x: x.rpartition(".")[2])
def test_a_job_with_checkpoints_goes_on(lab: LabUnderTest, expected: Expected, kind: str) -> None:
    lab.admit_as_real(True)
    job = Surviving(lab, f"killed-{kind}", "-A", "5s", "-N", "n2")
    lab.wait_for(job.is_away, "it runs elsewhere")
    pid, seen = job.pid, job.saved()
    lab.wait_for(lambda: job.saved() > seen, "it is saved there")
    if kind == "mig.cell.checkpoint_keeper":  # it is there only while the guest is started again
        kill(lab, job.host(), "mig-cell")
        lab.wait_for(lambda: any(h.kind == kind for h in helpers(lab)), "it is about to be started again")
    kill(lab, job.host() if kind == "mig-cell" else HOME, kind)
    lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=pid, outcome="stored"), "it is started again")
    assert job.end() == expected
    nothing_left(lab)


@pytest.mark.long
def test_a_job_with_checkpoints_goes_on_without_its_agent(lab: LabUnderTest, expected: Expected) -> None:
    """As after a restart of home: whoever started it hears that it is over, and what it writes into files is as it would have been."""
    lab.admit_as_real(True)
    job = Surviving(lab, "killed-agent", "-A", "5s", "-N", "n2")
    lab.wait_for(job.is_away, "it runs elsewhere")
    pid, seen = job.pid, job.saved()
    lab.wait_for(lambda: job.saved() > seen, "it is saved there")
    kill(lab, HOME, "mig.agent.main")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=pid, outcome="stored"), "it is started again")
    assert job.over and job.result is not None and job.result.returncode == 128 + signal.SIGKILL
    job.let_end()
    lab.wait_for(lambda: lab.events(HOME, kind="end", pid=pid), "it ends")
    assert job.files() == expected[1]
    nothing_left(lab)


class Killer:
    """Orders moves, and kills a helper at some moment of each."""

    def __init__(self) -> None:
        self._seed = int(os.environ.get("SEED") or random.randrange(1 << 30))
        print(f"\nhelpers are killed with seed {self._seed}")
        self._chance, self._took, self._seen = random.Random(self._seed), 1.0, Counter[str]()

    def move(self, job: Job, n: int) -> tuple[str, str]:
        """The kind of the victim, and all about it for a failing test."""
        at = where(job.lab, job.pid) or HOME
        to = self._chance.choice([x for x in ("n1", "n2", "n3") if x != at])
        move = Background(job, "home" if to == HOME else to)
        time.sleep(self._chance.uniform(0, self._took))
        victim = kill_one(job.lab, self._chance)
        what = f"{n}: {at} to {to}, {victim} was killed; seed {self._seed}"
        said = move.wait(what)
        self._took = move.took if said.returncode == 0 else self._took
        return victim.kind if victim else "nobody", f"{what}; status {said.returncode} {said.stderr}"

    def count(self, kind: str, outcome: str) -> None:
        """What has come of it; all of that is told now and then."""
        self._seen[f"{kind}: {outcome}"] += 1
        if self._seen.total() % 10 == 0:
            print(self._seen.total(), dict(self._seen.most_common()), flush=True)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("moves", [pytest.param(12, marks=pytest.mark.thorough), pytest.param(1000, marks=pytest.mark.long)])
@pytest.mark.long
def test_a_helper_is_killed_in_each_move(lab: LabUnderTest, programs: Guests, moves: int) -> None:
    """``SEED=N`` in the environment kills the same ones again, as far as a machine can; ``MOVES=N``: so many."""
    killer = Killer()
    job = Job(lab, programs.verify)
    for n in range(int(os.environ.get("MOVES", moves))):
        kind, what = killer.move(job, n)
        if is_lost := not _survives(job, kind, what):
            assert kind in FATAL, what
            if "CRIU died" not in what:  # in a first move it has crashed at home, and was no guest yet
                job.until(lambda job=job: events(lab, job, "lost"), f"home tells of the loss ({what})")
            assert not events(lab, job, "end"), what
        assert "ERROR" not in lab.output(HOME, job.pid), what
        job.check_lines()
        killer.count(kind, "lost" if is_lost else "goes on")
        if is_lost:
            job = Job(lab, programs.verify)
    job.end()
    nothing_left(lab)


def _survives(job: Job, kind: str, what: str) -> bool:
    """Wait until the job has ended, or has shown that it outlives the killed helper.

    Progress alone does not show that: a guest runs until its keeper notices the death, which takes seconds for the source of its memory.
    So after the death of a helper that it may depend on, it must also complete an undisturbed move.
    """
    job.until(lambda: job.gone() or len(job.running()) == 1, f"it runs once or has ended ({what})")
    lines = job.lines()
    job.until(lambda: job.gone() or job.lines() > lines + 3, f"it goes on or has ended ({what})")
    if kind in FATAL:
        to = "n3" if where(job.lab, job.pid) == "n2" else "n2"
        job.until(lambda: job.gone() or job.migrate(to).returncode == 0, f"it moves again or has ended ({what})")
    return not job.gone()


@pytest.mark.timeout(14400)
@pytest.mark.parametrize("moves", [pytest.param(4, marks=pytest.mark.thorough), pytest.param(1000, marks=pytest.mark.long)])
def test_a_job_with_checkpoints_outlives_every_helper(lab: LabUnderTest, programs: Guests, moves: int) -> None:
    """One process for all of the moves, whoever is killed in them; ``SEED`` and ``MOVES`` as above."""
    killer = Killer()
    job = Job(lab, programs.verify, by=("mosrun", "-q", "-A", "1h", "-N", "n2"))
    for n in range(int(os.environ.get("MOVES", moves))):
        job.until(lambda: _is_saved(job), "it is saved")  # who is lost three times after one checkpoint is given up
        began = time.time()
        kind, what = killer.move(job, n)
        job.until(lambda what=what: _runs_again(job, what), f"it goes on ({what})")
        job.goes_on()
        job.check_lines()
        assert "ERROR" not in lab.output(HOME, job.pid), what
        again = any(e["t"] > began for e in events(lab, job, "recover"))
        killer.count(kind, "started again" if again else "goes on")
    job.end()


def _is_saved(job: Job) -> bool:
    return job.lab.run(HOME, ["migrate", str(job.pid), "--checkpoint"]).returncode == 0


def _runs_again(job: Job, what: str) -> bool:
    """Whether one copy runs.  A frozen original does some steps while a deputy is made of it, but two never go on for long."""
    now = next((nodes for _ in range(10) if len(nodes := job.running()) < 2), None)
    assert now is not None, f"it runs twice ({what}); {job.describe()}"
    return len(now) == 1 and any(g["pid"] == job.pid and g["state"] == "running" for g in job.lab.guests(HOME))


LOCKED = "/var/tmp/locked-by-a-saved-job"


@pytest.mark.parametrize("call", ["lockf", pytest.param("flock", marks=pytest.mark.thorough)])
def test_a_killed_cell_frees_no_lock_of_a_job_with_checkpoints(lab: LabUnderTest, call: str) -> None:
    """Its processes close their files as they die, and home hears that as it hears any close."""
    with servant(lab) as s:
        s.do(f"import fcntl; f = open('{LOCKED}', 'w'); fcntl.{call}(f, fcntl.LOCK_EX)")
        lab.run(HOME, f"migrate {s.pid} n2 && migrate {s.pid} --checkpoint", check=True)
        other = lab.spawn(HOME, ["python3", "-c", f"import fcntl; fcntl.{call}(open('{LOCKED}', 'a'), fcntl.LOCK_EX)"])
        lab.wait_for(lambda: "->" in lab.run(HOME, "cat /proc/locks").stdout, "another waits for the lock")
        kill(lab, "n2", "mig-cell")
        lab.wait_for(lambda: lab.events(HOME, kind="move", pid=s.pid, outcome="arrived", was="stored"), "it runs again")
        assert lab.alive(HOME, other)
        s.do("f.close()")
        lab.wait_for(lambda: not lab.alive(HOME, other), "the other has the lock")


@pytest.mark.thorough
def test_omdiscd_ends_a_killed_keeper_that_waits_for_its_own_mount(lab: LabUnderTest) -> None:
    pid = lab.spawn("n1", f"exec {sys.executable} {GUESTS}/stuck_in_fuse.py keeper", 0)
    lab.wait_for(lambda: lab.output("n1", pid) == "stuck\n", "the thread waits")
    lab.signal("n1", pid, signal.SIGKILL)
    lab.wait_for(lambda: not lab.path("n1", f"/proc/{pid}").exists(), "it exits")
    lab.wait_for(lambda: not lab.path("n1", "/run/mig/work/1-2-3.destination").exists(), "its directory is removed")
    lab.run("n1", "rmdir /tmp/stuck", 0, check=True)
