"""A restart says what is in its way, and what others have done to a job's files while it had no agent."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import checkpoints
from tests.support.faults.script_job import Script

pytestmark = pytest.mark.thorough


def test_a_file_that_was_deleted_while_the_job_was_lost_comes_back_with_a_warning(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    text = "exec 3< input; echo old > /tmp/flag; step a; cat /tmp/flag > result; : > done"
    job = Script(lab, "lost", text, "-N", "n2", setup="echo old > input")
    job.at("a")
    job.save()
    job.sh("echo new > input")
    job.kill_host()
    job.stopped("lost", "lost")
    job.sh("rm /tmp/flag; echo old > input")
    (kept,) = lab.path(HOME, "/var/lib/mig/checkpoints").iterdir()
    lab.wait_for((kept / "outdated").exists, "home has noticed")
    (kept / "in-order").touch()
    lab.kill(HOME)
    lab.start(HOME)
    (event,) = lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored"), "it is restarted")
    job.go("a")
    assert job.result() == "old\n" and "/tmp/flag, which others had changed or deleted" in event["reason"]


def test_a_path_that_is_too_long_has_its_own_advice(lab: LabUnderTest) -> None:
    descend = 'for (1..21) { mkdir "d" x 200; chdir "d" x 200 }'
    text = f"step a; x=$(perl -e '{descend} open F, q(input); print <F>'); step b; echo $x > result; : > done"
    job = Script(lab, "deep", text, "-N", "n2", setup=f"perl -e '{descend} open F, q(>input); print F q(deep)'")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.kill_host()
    why = job.stopped("lost", "lost")
    job.go("b")
    assert job.recover("--force").returncode == 0 and job.result() == "deep\n"
    assert "longer than 4095 bytes" in why and "mosctl recover --force" in why
    assert "put them back" not in why and "not as they were" not in why


HANGS = """import ctypes, os, sys, time
options = b"fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other" % os.open("/dev/fuse", os.O_RDWR)
assert ctypes.CDLL(None).mount(b"hangs", b"data", b"fuse", 0, options) == 0
open("hangs", "w")
time.sleep(1000)
"""


@pytest.mark.parametrize("dies", ["host", "agent"])
def test_a_mount_that_hangs_is_named(lab: LabUnderTest, dies: str) -> None:
    text = "exec 3< data/input; step a; cat <&3 > result; : > done"
    job = Script(lab, f"hung-{dies}", text, "-j", "n2", setup="mkdir data; echo old > data/input")
    job.at("a")
    job.save()
    server = lab.spawn(HOME, ["/usr/bin/python3", "-Sc", HANGS], uid=0, cwd=job.directory)
    try:
        lab.wait_for(lab.path(HOME, f"{job.directory}/hangs").exists, "it is mounted")
        if dies == "host":
            job.kill_host()
        else:
            lab.signal(HOME, next(g["helper"] for g in lab.ask(HOME, "guests", all=True)["guests"] if g["pid"] == job.pid), signal.SIGKILL)
        why = f"the file system at {job.directory}/data does not answer"
        lab.wait_for(lambda: [e for e in lab.events(HOME, kind="recover", outcome="waits") if why in e["reason"]], "it is reported")
        lab.wait_for(lambda: why in " ".join(lab.run(HOME, ["mosps"]).stdout.split()), "mosps shows it")
    finally:
        job.sh("umount -cl data", 0)
        lab.signal(HOME, server, signal.SIGKILL)
    job.go("a")
    assert job.result() == "old\n"


def test_omdiscd_names_a_working_directory_that_hangs(lab: LabUnderTest) -> None:
    """It waits for the job's output file there, before the job has an agent again."""
    lab.run(HOME, ["mkdir", top := "/var/tmp/hung-directory"], 1000, check=True)
    job = Script(lab, "hung-directory/data", "step a; echo resumed > result; : > done", "-j", "n2")
    job.at("a")
    job.save()
    agent = next(g["helper"] for g in lab.ask(HOME, "guests", all=True)["guests"] if g["pid"] == job.pid)
    server = lab.spawn(HOME, ["/usr/bin/python3", "-Sc", HANGS], uid=0, cwd=top)
    try:
        lab.wait_for(lab.path(HOME, f"{top}/hangs").exists, "it is mounted")
        lab.signal(HOME, agent, signal.SIGKILL)
        why = f"the file system at {job.directory} does not answer"
        lab.wait_for(lambda: any(why in c.get("waits", "") for c in lab.ask(HOME, "checkpoints")["checkpoints"]), "it is shown")
        assert [e for e in lab.events(HOME, kind="recover", outcome="waits", pid=job.pid) if why in e["reason"]]
    finally:
        lab.run(HOME, ["umount", "-cl", job.directory], check=True)
        lab.signal(HOME, server, signal.SIGKILL)
    job.go("a")
    assert job.result() == "resumed\n"


def test_recover_adds_no_input_and_reports_output_that_it_cannot_write(lab: LabUnderTest) -> None:
    """The job's input had ended, and its last output fits into its pipe."""
    text = "echo $$ > pid; exec 3< input; step a; cat > result; echo output; : > done"
    job = Script(lab, "pumped", text, "-N", "n2", setup="echo old > input", caller="echo one | {} | cat")
    job.at("a")
    job.pid = int(lab.path(HOME, f"{job.directory}/pid").read_text())
    job.save()
    job.sh("echo new > input")
    job.kill_host()
    job.stopped("lost", "lost")
    job.go("a")
    (name,) = checkpoints(lab)
    r = lab.run(HOME, f"echo two | mosctl recover --force {name} > /dev/full", 1000)
    assert (job.result(), r.returncode, "No space left" in r.stderr) == ("one\n", os.EX_IOERR, True)
