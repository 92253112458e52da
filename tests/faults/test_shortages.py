"""A node lacks room, descriptors, pids or the right to write: what is ordered fails in plain words, no job is lost, and it works again."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from omtools.client import Client
from omtools.moslab import ready

from mig.errors import MigError
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Job, events
from tests.guests.build import Guests
from tests.support.faults.helpers import kill
from tests.support.faults.restarted import runs_again
from tests.support.faults.shortages import Illness, full_run, no_descriptors, no_pids, own_disk, read_only, stalled
from tests.support.lab.helpers import servant
from tests.support.lab.memory_limits import memory_limit
from tests.support.waiting import PATIENCE, some

WORDS: dict[Illness, str] = {full_run: "full", no_descriptors: "too many files", no_pids: "too many processes", read_only: "read-only"}
LOOKED = 2.5
"""Seconds in which each part of omdiscd has had its turn."""


def refused(lab: LabUnderTest, ill: Illness, node: str, op: str, **order: Any) -> str:
    """What home answers while that node is ill."""
    daemon = lab.daemon_pid(node)
    with Client(ready.tree(lab.lab, lab.lab.node(HOME)) / ready.CONTROL) as client:
        lab.wait_for(lambda: all(n["criu"] for n in client.call("status")["nodes"]), "all have tried their CRIU")
        with ill(lab, node):
            with pytest.raises(MigError) as failed:
                client.call(op, wait=PATIENCE, **order)
            time.sleep(LOOKED)
    said = "; ".join(failed.value.lines())
    print(said)
    assert lab.daemon_pid(node) == daemon
    return said


MOVES = [(ill, at, node) for ill in (full_run, no_descriptors, no_pids) for at, node in ((HOME, HOME), ("n2", "n2"), (HOME, "n3"))]


@pytest.mark.parametrize(("ill", "at", "node"), some(MOVES, (full_run, "n2", "n2")))
@pytest.mark.thorough
def test_a_move(lab: LabUnderTest, job: Job, ill: Illness, at: str, node: str) -> None:
    if at != HOME:
        job.move(at)
    said = refused(lab, ill, node, "migrate", pid=job.pid, to="n3")
    job.runs_once(at)
    job.move("n3")
    job.end()
    assert ("n3" if (ill, node) == (no_descriptors, "n3") else WORDS[ill]) in said  # it cannot even take the connection
    assert "unexpected error" not in said


@pytest.mark.long
@pytest.mark.parametrize(
    ("ill", "node"), [(full_run, "n2"), (no_descriptors, "n2"), (no_pids, "n2"), (no_descriptors, HOME), (no_pids, HOME), (read_only, HOME)]
)
def test_a_checkpoint(lab: LabUnderTest, job: Job, ill: Illness, node: str) -> None:
    job.move("n2")
    said = refused(lab, ill, node, "save", pid=job.pid)
    job.runs_once("n2")
    lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
    job.end()
    assert WORDS[ill] in said and "unexpected error" not in said


@pytest.mark.parametrize("ill", [pytest.param(ill, marks=pytest.mark.thorough if ill is no_pids else pytest.mark.long) for ill in WORDS])
def test_a_recovery_waits_for_home(lab: LabUnderTest, job: Job, ill: Illness) -> None:
    job.move("n2")
    lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
    with Client(ready.tree(lab.lab, lab.lab.node(HOME)) / ready.CONTROL) as client:

        def told() -> list[dict[str, Any]]:
            return [e for e in client.call("events")["events"] if e.get("pid") == job.pid and e["kind"] in ("recover", "lost")]

        told()
        with ill(lab, HOME):
            kill(lab, "n2", "mig-cell")
            said = lab.wait_for(told, "home has tried")[0]
    print(said)
    assert said["outcome"] == "waits" and WORDS[ill] in said["reason"], said
    runs_again(lab, job)
    job.end()


@pytest.mark.long
@pytest.mark.parametrize("ill", [read_only, no_pids])
def test_regular_checkpoints_begin_when_they_can(lab: LabUnderTest, ill: Illness) -> None:
    """Also of a job that could not begin in a cell."""
    with ill(lab, HOME if ill is read_only else "n2"):
        pid = lab.spawn(HOME, ["mosrun", "-q", "-A", "5s", "-N", "n2", "sleep", "1000"])
        lab.wait_for(lambda: [e for e in lab.events(HOME, pid=pid) if e["outcome"] in ("failed", "starts at home")], "it is not saved")
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid), "it is saved")


@pytest.mark.long
def test_a_recovery_with_a_full_disk(lab: LabUnderTest, job: Job, tmp_path: Path) -> None:
    with own_disk(lab, HOME, tmp_path / "disk") as disk:
        job.move("n2")
        lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
        job.goes_on()
        lab.run(HOME, "cat /dev/zero > /var/lib/mig/checkpoints/full; sync -f /var/lib/mig/checkpoints; cat /dev/zero >> $_/full")
        kill(lab, "n2", "mig-cell")
        print(lab.wait_for(lambda: events(lab, job, "recover") + events(lab, job, "lost"), "home has tried"))
        (disk / "full").unlink()
        assert not events(lab, job, "lost")
        runs_again(lab, job)
        job.end()


@pytest.mark.long
@pytest.mark.parametrize("during", ["checkpoint", "recovery", "move"])
def test_a_disk_that_is_slower_than_any_answer_is_waited_for(lab: LabUnderTest, job: Job, tmp_path: Path, during: str) -> None:
    with own_disk(lab, HOME, tmp_path / "disk") as disk, ThreadPoolExecutor(1) as background:
        job.move("n2")
        lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
        with stalled(disk):
            work = {
                "checkpoint": lambda: lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid),
                "move": lambda: lab.ask(HOME, "migrate", wait=PATIENCE, pid=job.pid, to="n3"),
                "recovery": lambda: kill(lab, "n2", "mig-cell"),
            }
            done = background.submit(work[during])
            time.sleep(15)
        print(done.exception(PATIENCE))  # it may have been given up
        assert not events(lab, job, "lost")
        if during != "recovery":
            job.goes_on()
            kill(lab, lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)["result"]["where"], "mig-cell")
        runs_again(lab, job)
        job.end()


@pytest.mark.long
def test_a_recovery_passes_over_nodes_whose_memory_runs_out(own_lab: Callable[..., LabUnderTest], programs: Guests) -> None:
    lab = own_lab(nodes=2)
    job = Job(lab, programs.verify, "-m", "128")
    lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
    lab.spawn(HOME, "while :; do :; done")
    time.sleep(LOOKED)
    with memory_limit(lab, "n2", 100 << 20):
        kill(lab, HOME, "mig-cell")
        runs_again(lab, job)
    print(events(lab, job, "move"))
    assert "ERROR" not in lab.output(HOME, job.pid)


@pytest.mark.long
def test_a_recovery_waits_for_a_permission(lab: LabUnderTest) -> None:
    program = "import os, time\nwhile not os.path.exists(p := '/var/tmp/lent'): time.sleep(0.1)\nf = open(p); print(1); time.sleep(999)"
    pid = lab.spawn(HOME, ["python3", "-Su", "-c", program], 1000)
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=pid, to="n2")
    lab.path(HOME, "/var/tmp/lent").touch(0o644)
    lab.wait_for(lambda: lab.output(HOME, pid), "it has opened the file")
    lab.ask(HOME, "save", wait=PATIENCE, pid=pid)
    lab.path(HOME, "/var/tmp/lent").chmod(0o600)
    kill(lab, "n2", "mig-cell")
    [said] = lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=pid) + lab.events(HOME, kind="lost", pid=pid), "home has tried")
    assert said["outcome"] == "waits" and "/var/tmp/lent" in said["reason"], said
    lab.path(HOME, "/var/tmp/lent").chmod(0o644)
    lab.wait_for(lambda: lab.events(HOME, kind="move", pid=pid, was="stored", outcome="arrived"), "it runs again")


LEAKER = """
import resource, tempfile
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
os.chdir(directory := tempfile.mkdtemp())
for name in ('read', 'written'):
    open(name, 'w').close()
held = [os.open('read', os.O_RDONLY), os.open('written', os.O_WRONLY)]
def leak(flags):
    try:
        while True:
            held.append(os.open('written' if flags else '.', flags))
    except OSError as e:
        return e.errno
"""


@pytest.mark.thorough
def test_a_guest_that_leaks_descriptors_does_not_disturb_programs_at_home(lab: LabUnderTest) -> None:
    """Home's kernel denies an open if the file server has no descriptor for its permission event."""
    with servant(lab) as s:
        s.move("n2")
        s.do(LEAKER)
        (server,) = lab.run(HOME, ["pgrep", "-nx", "mig-fileserver"], check=True).stdout.split()
        lab.run(HOME, ["prlimit", "-p", server, "--nofile=2000:"], check=True)
        assert s.ask("leak(os.O_WRONLY), leak(os.O_RDONLY)") == (errno.EMFILE, errno.EMFILE)
        lab.run(HOME, ["sh", "-ec", 'cd "$0"; echo one > read; cat written', s.ask("directory")], check=True)
        assert s.ask("os.read(held[0], 9), [os.close(fd) for fd in held] and open('read').read()") == (b"one\n", "one\n")
        assert s.end() == 0
