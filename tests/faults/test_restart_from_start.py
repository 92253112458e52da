"""A job of ``mosrun -A`` that loses its host before its first checkpoint is restarted from its start."""

from __future__ import annotations

import signal
import zlib
from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.checkpointed_job import checkpoints
from tests.support.faults.script_job import Script

THOROUGH, LONG = pytest.mark.thorough, pytest.mark.long

WORK = "echo $$ >> log; rm victim; mkdir made; echo first; head -c 4 >> log; step a; cat >> log; echo second; exit 7"
PREPARE = "echo old > log; : > victim"


def start(lab: LabUnderTest, faults: Faults, name: str, text: str, *options: str, caller: str, **how: str) -> Script:
    """Start a job whose first checkpoint hangs on n2, and wait until it is at step a."""
    faults.set("n2", "before_freeze", "hang")
    job = Script(lab, name, text, *options, caller=f"{caller}; echo $? >> result; : > done", **how)
    job.at("a")
    faults.wait("n2", "before_freeze")
    (job.pid,) = [g["pid"] for g in lab.ask(HOME, "guests")["guests"] if lab.alive(HOME, g["pid"])]  # not an earlier test's lost job
    return job


@pytest.mark.parametrize(
    "caller",
    [
        pytest.param("echo abcdef | ({}) | cat > result; (exit ${{PIPESTATUS[1]}})", id="pipes", marks=THOROUGH),
        pytest.param("echo abcdef > in; ({}) < in > result", id="files", marks=LONG),
        pytest.param("echo abcdef > in; exec < in > result; ({})", id="shared offsets", marks=THOROUGH),
        pytest.param("echo abcdef > in; exec 9> lock; flock 9; ({}) < in > result", id="lock", marks=LONG),
        pytest.param("echo abcdef > in; (exec < in > result; rm in; {})", id="deleted input", marks=LONG),
        pytest.param("echo abcdef > in; unshare -Ucm bash -c '{}' < in > result", id="sandbox", marks=LONG),
    ],
)
def test_files_input_and_output_are_as_without_the_failure(lab: LabUnderTest, faults: Faults, caller: str) -> None:
    job = start(lab, faults, f"start-{zlib.crc32(caller.encode())}", WORK, "-N n2", caller=caller, setup=PREPARE)
    job.kill_host()
    faults.clear("n2", "before_freeze")
    (event,) = lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=job.pid) + lab.events(HOME, kind="lost", pid=job.pid), "its fate")
    assert "resumes from its start" in event["reason"]
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=job.pid), "its first checkpoint")
    job.go("a")
    assert job.result() == "first\nsecond\n7\n"
    assert lab.path(HOME, f"{job.directory}/log").read_text() == f"old\n{job.pid}\nabcdef\n"
    assert checkpoints(lab) == []


@LONG
def test_the_host_loses_power_as_the_job_arrives(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", "--set", "faults=true", nodes=2)
    (faults := Faults(lab)).set("n2", "after_go", "hang")
    job = Script(lab, "arrives", WORK, "-N n2", setup=PREPARE, caller="echo abcdef > in; ({}) < in > result; echo $? >> result; : > done")
    job.at("a")
    faults.wait("n2", "after_go")
    lab.kill("n2")
    lab.start("n2")
    job.go("a")
    assert job.result() == "first\nsecond\n7\n"
    assert lab.path(HOME, f"{job.directory}/log").read_text().split()[::2] == ["old", "abcdef"]


@THOROUGH
def test_a_script_that_was_edited_meanwhile_is_not_run(lab: LabUnderTest, faults: Faults) -> None:
    job = start(lab, faults, "start-edited", WORK, "-N n2", caller="({}) < /dev/null > /dev/null", setup=PREPARE)
    job.sh("sed -i s/second/other/ job.sh")
    job.kill_host()
    faults.clear("n2", "before_freeze")
    why = job.stopped("lost", "lost")
    assert "job.sh" in why and "start it again" in why
    assert job.result() == "137\n" and lab.path(HOME, f"{job.directory}/log").read_text() == "old\n"
    assert checkpoints(lab) == []


@THOROUGH
def test_a_killed_agent_leaves_nothing_on_the_disk(lab: LabUnderTest, faults: Faults) -> None:
    job = start(lab, faults, "start-agent", WORK, "-N n2", caller="({}) < /dev/null > /dev/null", setup=PREPARE)
    assert checkpoints(lab)
    lab.signal(HOME, next(g["helper"] for g in lab.ask(HOME, "guests", all=True)["guests"] if g["pid"] == job.pid), signal.SIGKILL)
    lab.wait_for(lambda: not checkpoints(lab), "its directory is removed")
    assert job.result() == "137\n"


@LONG
def test_a_replaced_program_goes_on_as_it_was_on_a_terminal(lab: LabUnderTest, faults: Faults) -> None:
    directory = "/var/tmp/start-terminal"
    lab.run(HOME, f"mkdir {directory} && cp /bin/dash {directory}/program", 1000, check=True)
    faults.set("n2", "before_freeze", "hang")
    shell = lab.pty(HOME, uid=1000)
    shell.sendline(f"cd {directory}; mosrun -q -A 1h -N n2 ./program -c 'echo $$=pid; read a; echo got $a.; read b; echo got $a $b.'")
    shell.expect(r"(\d+)=pid")
    pid = int(shell.match[1])
    shell.sendline("one")
    shell.expect("got one.")
    faults.wait("n2", "before_freeze")
    lab.run(HOME, f"cd {directory} && cp /bin/false new && mv new program", 1000, check=True)
    lab.signal("n2", lab.ask("n2", "guests", all=True)["guests"][0]["helper"], signal.SIGKILL)
    faults.clear("n2", "before_freeze")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=pid), "it is restarted")
    shell.sendline("two")
    shell.expect("got one two.")
    assert "=pid" not in shell.before and "got one." not in shell.before
