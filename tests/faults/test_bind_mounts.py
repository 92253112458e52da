"""A job that uses a bind mount restarts from a checkpoint with the same files, or stops and names them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.support.faults.helpers import kill
from tests.support.faults.script_job import Script

pytestmark = pytest.mark.thorough


@contextmanager
def saved(lab: LabUnderTest, name: str, before: str, after: str) -> Iterator[Script]:
    """Provide a job that has a checkpoint between two commands, and waits there.  ``work`` is a bind mount of ``disk``."""
    text = f"step mount\n{before}\nstep a\n{after} > $D/result; : > $D/done\n"
    job = Script(lab, f"bind-{name}", text, "-N", "n2", setup="mkdir disk work; echo old > disk/f")
    job.sh("mount --bind --make-private disk work", 0)
    job.go("mount")
    job.at("a")
    job.save()
    yield job
    job.sh("umount -l work", 0)


def test_changes_through_both_paths_are_made_once(lab: LabUnderTest) -> None:
    with saved(lab, "both", "cd work", "echo a >> f; mv $D/disk/f $D/g; echo b >> $D/disk/h; mv h f; step b; cat $D/g f") as job:
        job.go("a")
        job.at("b")
        job.kill_host()
        lab.wait_for(lambda: lab.events("n1", kind="recover", outcome="stored", pid=job.pid), "it is restarted")
        job.go("b")
        assert job.result() == "old\na\nb\n"


@pytest.mark.parametrize("kind", ["mount", "link"])
def test_an_input_that_is_open_under_its_second_path_keeps_its_contents(lab: LabUnderTest, kind: str) -> None:
    opens = {"mount": "cat disk/f; exec 3< work/f", "link": "mv disk/f g; ln g disk/f; exec 3< disk/f"}
    with saved(lab, f"input-{kind}", opens[kind], "cat <&3") as job:
        job.sh("sed -i s/old/new/ disk/f")
        job.kill_host()
        lab.wait_for(lambda: lab.events("n1", kind="recover", outcome="stored", pid=job.pid), "it is restarted")
        job.go("a")
        assert job.result() == "old\n"


def test_it_does_not_restart_in_the_bare_mount_point(lab: LabUnderTest) -> None:
    with saved(lab, "missing", "cd work", "ls") as job:
        job.sh("umount -l work", 0)
        job.kill_host()
        events = lab.wait_for(lambda: [e for e in lab.events("n1", pid=job.pid) if e.get("outcome") in ("lost", "stored")], "the restart")
        assert events[0]["outcome"] == "lost" and f"{job.directory}/work " in job.stopped("lost", "lost")
        job.sh("mount --bind --make-private disk work", 0)
        job.go("a")
        assert (r := job.recover()).returncode == 0, r
        assert job.result() == "f\n"


def test_other_missing_mounts_are_named(lab: LabUnderTest) -> None:
    """A new tmpfs is empty.  A mount on which the job has nothing open only causes a warning."""
    text = "step mount; echo a > out/log; cd ram; step a; : > $D/result; : > $D/done\n"
    job = Script(lab, "mounts", text, "-N", "n2", setup="mkdir ram out")
    job.sh("mount -t tmpfs none ram && mount -t tmpfs none out", 0)
    job.go("mount")
    job.at("a")
    job.save()
    job.sh("umount -l ram out && mount -t tmpfs none ram", 0)
    job.kill_host()
    events = lab.wait_for(lambda: [e for e in lab.events("n1", pid=job.pid) if e.get("outcome") in ("lost", "stored")], "the restart")
    assert events[0]["outcome"] == "lost" and re.search(f"{job.directory}/ram .*mount it again", job.stopped("lost", "lost"))
    job.go("a")
    assert (r := job.recover("--force")).returncode == 0 and f"{job.directory}/out " in r.stderr, r
    assert job.result() == ""
    job.sh("umount -l ram", 0)


@pytest.mark.long
def test_the_warning_of_a_restart_outlasts_a_recovery_from_the_same_checkpoint(lab: LabUnderTest) -> None:
    with saved(lab, "warned", "cat work/f", "true") as job:
        job.sh("umount -l work", 0)
        job.kill_host()
        lab.wait_for(lambda: lab.events("n1", kind="recover", outcome="stored", pid=job.pid), "it is restarted")
        job.sh("mount --bind --make-private disk work", 0)
        kill(lab, "n1", "mig.agent.main")
        job.go("a")
        job.result()
        lab.wait_for(lambda: not lab.alive("n1", job.pid), "it ends")
        assert f"{job.directory}/work no longer had" in lab.path("n1", f"{job.directory}/mosrun-{job.pid}.out").read_text()
