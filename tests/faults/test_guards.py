"""Jobs whose guard goes on with them while their home stays away: they end with the files that they would have had without it."""

from __future__ import annotations

import json
import os
import shutil
import signal

import pytest

from mig.checkpoints.disk import UNFINISHED, About, CheckpointDir
from mig.kernel import procfs
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.checkpointed_job import Expected, checkpoints, expected
from tests.support.faults.guarded_job import GUARD, Guarded, home_has_all
from tests.support.faults.helpers import only
from tests.support.faults.script_job import Script

__all__ = ["expected"]  # a fixture


@pytest.mark.thorough
def test_a_guard_goes_on_when_home_loses_power(lab: LabUnderTest, expected: Expected) -> None:
    """Nobody can have it go on there before."""
    job = Guarded(lab, "guarded", "-N", "n2")
    r = lab.run(GUARD, ["mosctl", "recover", job.name])
    assert r.returncode == 3 and "n1 is alive" in r.stderr, r
    lab.kill(HOME)
    lab.wait_for(job.taken_over, "its guard goes on with it")
    job.let_end_there()
    lab.wait_for(lambda: job.has_been(GUARD, "end", "ended"), "it ends")
    lab.start(HOME)
    home_has_all(lab, job, expected)


class Late(Guarded):
    """``late.py``."""

    script = "late.py"

    def __init__(self, lab: LabUnderTest, name: str) -> None:
        settings = f"/var/tmp/{name}/settings"
        lab.run(HOME, ["mkdir", "-m", "777", os.path.dirname(settings), settings], check=True)
        lab.run(HOME, ["sh", "-c", f"echo 22/7 >'{settings}/of the end'"], check=True)
        super().__init__(lab, name, "-N", "n2")


@pytest.mark.long
def test_what_a_job_uses_for_the_first_time_is_there(lab: LabUnderTest) -> None:
    """Modules, and files below the directory in which it was started; and what it had open is still the same file."""
    job = Late(lab, "late")
    lab.kill(HOME)
    lab.wait_for(job.taken_over, "its guard goes on with it")
    job.let_end_there()
    lab.wait_for(lambda: job.has_been(GUARD, "end", "ended"), "it ends")
    lab.start(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "guard", "came home"), "its results are at home")
    files = job.files()
    assert files["settings/result"] == b"True 11/7\n"
    assert [int(line.split()[0]) for line in files["log"].splitlines()] == list(range(files["log"].count(b"\n")))
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")


class InScript(Guarded):
    """A step of a script, with which it shares an output and an input."""

    wrapper = ("sh", "-c", 'exec 3> "$PWD.shared" 4< /etc/hostname; "$@"; status=$?; echo script >&3; exit $status', "sh")


@pytest.mark.long
def test_home_that_was_cut_off_gets_its_job_back(lab: LabUnderTest, expected: Expected) -> None:
    """It runs at home, which stops it before the guard goes on; who reads its pipe hears that the output is cut short."""
    job = InScript(lab, "cut-off", "-h")
    lab.cut(HOME)
    lab.wait_for(job.taken_over, "its guard goes on with it")
    assert job.running() != [HOME]
    lab.heal(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "guard", "taken over"), "home knows")
    with lab.path(GUARD, f"/var/lib/mig/guards/{job.name}/files/tree{job.directory}.shared").open("r+") as shared:
        shared.truncate(shared.write("job\n"))
    job.let_end_there()
    home_has_all(lab, job, expected)
    r = lab.wait_for(lambda: job.result, "its caller hears of its end")
    assert r.stdout != expected[0] and expected[0].startswith(r.stdout)
    assert r.returncode == os.EX_IOERR and f"the rest of its output is in {job.directory}/mosrun-" in r.stderr, r
    assert lab.path(HOME, f"{job.directory}.shared").read_text() == "job\nscript\n"
    assert "its position in /etc/hostname" in r.stderr


class WithSharedInput(Guarded):
    """A step of a script that has read only the start of the script's input, and writes to no pipe but standard error."""

    wrapper = ("sh", "-c", 'seq 100000 > "$PWD.in"; exec < "$PWD.in"; "$@" > /dev/null; exit $?', "sh")


@pytest.mark.long
def test_a_script_hears_that_its_input_has_lost_its_position(lab: LabUnderTest) -> None:
    job = WithSharedInput(lab, "shared-input", "-N", "n2")
    lab.wait_for(lambda: "log" in os.listdir(lab.path(HOME, job.directory)), "it has begun to read")
    lab.cut(HOME)
    lab.wait_for(job.taken_over, "its guard goes on with it")
    lab.heal(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "guard", "taken over"), "home knows")
    job.let_end_there()
    r = lab.wait_for(lambda: job.result, "its caller hears of its end")
    assert r.returncode == os.EX_IOERR and f"its position in {job.directory}.in" in r.stderr, r
    assert lab.events(HOME, kind="guard", outcome="came home")[-1]["status"] == 0
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")
    lab.wait_for(lambda: not lab.ask(GUARD, "checkpoints")["checkpoints"], "its guard forgets it")


@pytest.mark.long
def test_a_guard_goes_on_when_home_is_shut_down(lab: LabUnderTest, expected: Expected) -> None:
    """At once; home does not start it again."""
    job = Guarded(lab, "shut-down")
    lab.run(HOME, ["pkill", "-TERM", "-f", "mig.agent.main"])  # as at any shutdown
    lab.wait_for(job.taken_over, "its guard goes on with it")
    lab.kill(HOME)
    lab.start(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "recover", "waits"), "home knows")
    job.let_end_there()
    home_has_all(lab, job, expected)


def lose_checkpoints(job: Guarded) -> int:
    """One is damaged, and the others are not there any more.  Return the job's agent, which is left stopped: it adds and prunes them."""
    agent = only(job.lab, HOME, "mig.agent.main")
    os.kill(agent, signal.SIGSTOP)
    job.lab.wait_for(lambda: all(procfs.state(t) in ("T", None) for t in procfs.threads(agent)), "its agent is stopped")
    directory = job.lab.path(HOME, f"/var/lib/mig/checkpoints/{job.name}")
    first, *others = sorted(d for d in directory.iterdir() if d.name.isdigit())
    for d in [*others, *directory.glob(f"[0-9]*{UNFINISHED}")]:
        shutil.rmtree(d)
    (first / "state").write_bytes(b"nonsense")
    return agent


@pytest.mark.long
def test_home_has_lost_its_checkpoints_when_the_host_dies(lab: LabUnderTest, expected: Expected) -> None:
    """It gets the guard's."""
    job = Guarded(lab, "lost", "-N", "n2")
    lab.wait_for(job.is_away, "it runs elsewhere")
    lab.kill("n2")
    os.kill(lose_checkpoints(job), signal.SIGCONT)
    lab.wait_for(lambda: job.has_been(HOME, "recover", "stored"), "it is started again")
    assert "came from its guard n3" in lab.events(HOME, kind="recover", outcome="stored")[-1]["reason"]
    lab.start("n2")
    assert job.end() == expected
    nothing_left(lab)


@pytest.mark.long
def test_home_has_lost_its_checkpoints_when_it_is_restarted(lab: LabUnderTest, expected: Expected) -> None:
    """The guard cannot take over without a third node."""
    job = Guarded(lab, "lost-at-home", "-h")
    undo = lab.path(HOME, f"/var/lib/mig/checkpoints/{job.name}/undo")

    def has_what_is_safe() -> bool:
        there = [int(c["checkpoint"].rpartition("/")[2]) for c in lab.ask(GUARD, "checkpoints")["checkpoints"]]
        return max(there) <= max((int(f.name.rpartition("-")[2]) for f in undo.glob("safe-*")), default=0)

    lab.kill("n2")
    lab.wait_for(has_what_is_safe, "home can go back to what its guard has")
    lose_checkpoints(job)
    lab.kill(HOME)
    lab.start(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "guard", "gave back"), "home gets the guard's")
    lab.wait_for(lambda: job.has_been(HOME, "recover", "stored"), "it is started again")
    lab.start("n2")
    job.let_end()
    lab.wait_for(lambda: lab.events(HOME, kind="end"), "it ends")
    assert job.files() == expected[1]
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")
    nothing_left(lab)


class ByHand:
    """``mosctl recover --force`` at home or at the guard, which waits for the job's end there."""

    def __init__(self, job: Guarded, node: str = HOME) -> None:
        self.lab, self.job, self.node = job.lab, job, node
        self.pid = self.lab.spawn(node, ["mosctl", "recover", "--force", job.name], 1000, cwd="/var/tmp")

    def goes_on(self) -> bool:
        """Never do two copies run."""
        running = self.job.running()
        assert len(running) <= 1, running
        assert self.lab.alive(self.node, self.pid), self.lab.output(self.node, self.pid)
        return bool(running) and "goes on" in self.lab.output(self.node, self.pid)


def has_ended(lab: LabUnderTest, job: Guarded, by_hand: ByHand, expected: Expected) -> None:
    """At home, with the files that it would have had without all that; nothing is left, at the guard neither."""
    job.let_end()
    lab.wait_for(lambda: not lab.alive(HOME, by_hand.pid), "it ends")
    assert job.files() == expected[1]
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")
    lab.wait_for(lambda: not lab.ask(GUARD, "checkpoints")["checkpoints"], "its guard forgets it")
    nothing_left(lab)


@pytest.mark.long
def test_somebody_wants_the_job_back_from_its_guard(lab: LabUnderTest, expected: Expected) -> None:
    """The guard is there, and runs it: its copy ends first."""
    job = Guarded(lab, "wanted-back", "-N", "n2")
    lab.kill(HOME)
    lab.wait_for(job.taken_over, "its guard goes on with it")
    lab.start(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "recover", "waits"), "home knows")
    lab.wait_for(job.running, "it runs at its guard")
    by_hand = ByHand(job)
    lab.wait_for(by_hand.goes_on, "it goes on at home")
    has_ended(lab, job, by_hand, expected)


@pytest.mark.long
def test_somebody_wants_the_job_at_its_guard(lab: LabUnderTest, expected: Expected) -> None:
    """Home is there, and runs it: its copy ends first."""
    job = Guarded(lab, "wanted-there", "-h")
    by_hand = ByHand(job, GUARD)
    lab.wait_for(by_hand.goes_on, "it goes on at its guard")
    lab.wait_for(lambda: job.has_been(HOME, "guard", "taken over"), "home knows")
    job.let_end_there()
    home_has_all(lab, job, expected)
    assert lab.wait_for(lambda: job.result, "its caller hears of its end").returncode == os.EX_IOERR


@pytest.mark.long
def test_the_guard_is_gone_for_good(lab: LabUnderTest, expected: Expected) -> None:
    """Or so somebody believes: when it is back after all, it does not go on with the job."""
    job = Guarded(lab, "guard-gone", "-h")
    lab.cut(HOME)
    lab.wait_for(job.taken_over, "its guard goes on with it")
    lab.heal(HOME)
    lab.wait_for(lambda: job.has_been(HOME, "guard", "taken over"), "home knows")
    lab.kill(GUARD)
    lab.wait_for(lambda: any(n["name"] == GUARD and n["state"] == "dead" for n in lab.ask(HOME, "status")["nodes"]), "its guard is dead")
    by_hand = ByHand(job)
    lab.wait_for(by_hand.goes_on, "it goes on at home")
    lab.start(GUARD)
    lab.wait_for(lambda: by_hand.goes_on() and not lab.ask(GUARD, "checkpoints")["checkpoints"], "its guard forgets it")
    has_ended(lab, job, by_hand, expected)


@pytest.mark.long
def test_a_job_that_stands_still_says_so(lab: LabUnderTest, expected: Expected) -> None:
    """All but home are gone; somebody who knows that has it go on."""
    job = Guarded(lab, "alone", "-h")
    for node in ("n2", GUARD):
        lab.kill(node)

    def says() -> str:
        return next((str(g["stands"]) for g in lab.guests(HOME) if g["state"] == "running"), "")

    lab.wait_for(says, "it says that it stands still")
    assert not job.running()
    assert says().endswith(f"mosctl recover --force {job.name}")
    r = lab.run(HOME, says().partition("off, ")[2], 1000)
    assert r.returncode == 0 and "resumes where it was started" in r.stderr, r
    lab.wait_for(lambda: job.running() == [HOME] and not says(), "it goes on")
    for node in ("n2", GUARD):
        lab.start(node)
    assert job.end() == expected
    lab.wait_for(lambda: not lab.ask(GUARD, "checkpoints")["checkpoints"], "its guard forgets it")
    nothing_left(lab)


def test_a_guard_must_be_another_node(lab: LabUnderTest) -> None:
    """Else the job does not start."""
    for guard, status, why in ((HOME, 2, "is this machine"), ("n9", 2, "there is no node 'n9'")):
        r = lab.run(HOME, ["mosrun", "-A", "5s", "--guard", guard, "echo", "started"])
        assert (r.returncode, r.stdout, why in r.stderr) == (status, "", True), r


def test_the_configuration_names_guards(lab: LabUnderTest) -> None:
    """The first that can guards the job."""
    more = lab.path(HOME, "/etc/mig/omdiscd.toml.d/guards.toml")
    more.parent.mkdir(exist_ok=True)
    more.write_text('checkpoint_on = ["n1", "n9", "n3"]\n')
    lab.run(HOME, "mosctl reload", check=True)
    job = lab.spawn(HOME, ["mosrun", "-A", "60s", "sleep", "1000"], 1000)
    jobs = lab.path(HOME, "/run/mig/jobs.json")
    lab.wait_for(lambda: jobs.exists() and str(job) in jobs.read_text(), what="it is a job")
    (its,) = (j for j in json.loads(jobs.read_text()) if j["pid"] == job)
    assert its["guarded"], lab.events(HOME, kind="guard")
    assert [n[1] for n in its["guarded"]["nodes"] if n[0] == its["guarded"]["guard"]] == ["n3"]
    more.unlink()
    lab.run(HOME, "mosctl reload", check=True)
    lab.signal(HOME, job, signal.SIGKILL)


def test_damaged_notes_end_no_omdiscd(lab: LabUnderTest) -> None:
    guards = lab.path("n3", "/var/lib/mig/guards")
    spoilt, daemon = guards / "1-1-aaaaaaaa", lab.daemon_pid("n3")
    spoilt.mkdir(parents=True)
    (spoilt / "claims").write_bytes(b"\xc1")
    (spoilt / "1").mkdir()
    CheckpointDir(spoilt).note(About(1, 1, "aaaaaaaa", "spoilt", 1000, 1000))
    [said] = lab.wait_for(lambda: lab.events("n3", kind="guard", comm="spoilt"), "it tells of them")
    shutil.rmtree(spoilt)
    assert "claims is damaged" in said["error"] and lab.daemon_pid("n3") == daemon


@pytest.mark.thorough
def test_the_warnings_of_a_guarded_job_reach_a_file(lab: LabUnderTest) -> None:
    """A job that holds a lock gets one when its file server is killed."""
    text = "exec 3> lock; flock 3; step a; echo 1 > result; : > done"
    job = Script(lab, "warned", text, "-N", "n2", "--guard", GUARD, caller="{} >/dev/null 2>err")
    job.at("a")
    lab.wait_for(lambda: lab.events(HOME, kind="guard", outcome="saved", pid=job.pid), "its guard has a checkpoint")
    job.save()
    lab.signal(HOME, int(lab.run(HOME, ["pgrep", "-nx", "mig-fileserver"], check=True).stdout), signal.SIGKILL)
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=job.pid), "it is restarted")
    job.go("a")
    assert job.result() == "1\n"
    lab.wait_for(lambda: not lab.alive(HOME, job.pid), "it exits")
    assert "locks were free" in lab.path(HOME, f"{job.directory}/err").read_text()
    lab.wait_for(lambda: not lab.ask(GUARD, "checkpoints")["checkpoints"], "its guard forgets it")
