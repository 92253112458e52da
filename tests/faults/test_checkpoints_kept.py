"""What the user chooses and is told: how many checkpoints stay, from which one a job goes on, and what they do not cover."""

from __future__ import annotations

import signal

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Job, events, nothing_left
from tests.support.faults.checkpointed_job import checkpoints
from tests.support.faults.helpers import kill
from tests.support.faults.shortages import read_only
from tests.support.waiting import PATIENCE

COUNTS = """
import os, sys, time
with open(sys.argv[1], "w", buffering=1) as f:
    for n in range(10**6):
        print(n, file=f)
        time.sleep(0.02)
        if os.path.exists(sys.argv[1] + ".end"): break
"""


def save(lab: LabUnderTest, pid: int) -> str:
    return str(lab.ask(HOME, "save", wait=PATIENCE, pid=pid)["result"]["checkpoint"])


def listed(lab: LabUnderTest, pid: int) -> list[str]:
    return [c["checkpoint"] for c in lab.ask(HOME, "checkpoints")["checkpoints"] if c["pid"] == pid]


def damage(lab: LabUnderTest, checkpoint: str) -> None:
    lab.path(HOME, f"/var/lib/mig/checkpoints/{checkpoint}/sums").write_bytes(b"?")


@pytest.mark.parametrize(
    ("how", "sig"),
    [pytest.param("named", signal.SIGTERM, marks=pytest.mark.thorough), pytest.param("damaged", signal.SIGKILL, marks=pytest.mark.long)],
)
def test_a_job_that_failed_goes_on_from_an_older_one(lab: LabUnderTest, how: str, sig: int) -> None:
    name = f"/var/tmp/kept-{how}"
    file = lab.path(HOME, name)
    pid = lab.spawn(HOME, ["mosrun", "-q", "-A", "1h", "--keep", "3", "python3", "-S", "-c", COUNTS, name])
    lab.wait_for(lambda: file.exists() and lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid), "it is saved")
    oldest = save(lab, pid)
    then = len(file.read_text().split())
    lab.wait_for(lambda: len(file.read_text().split()) > then + 5, "it goes on")
    later = [save(lab, pid), save(lab, pid)]
    lab.signal(HOME, pid, sig)
    nothing_left(lab)
    assert listed(lab, pid)[-3:] == [oldest, *later]
    if how == "damaged":
        for checkpoint in later:
            damage(lab, checkpoint)
        assert oldest in listed(lab, pid)
    file.with_suffix(".end").touch()
    lab.run(HOME, ["mosctl", "recover", oldest if how == "named" else oldest.partition("/")[0]], check=True)
    lines = file.read_text().split()
    assert lines == [str(n) for n in range(len(lines))] and len(lines) <= then + 1
    assert oldest.partition("/")[0] not in checkpoints(lab)


@pytest.mark.long
def test_the_last_one_is_damaged_when_the_host_dies(lab: LabUnderTest, job: Job) -> None:
    job.move("n2")
    save(lab, job.pid)
    damage(lab, save(lab, job.pid))
    kill(lab, "n2", "mig-cell")
    [said] = lab.wait_for(lambda: events(lab, job, "recover"), "it is started again")
    assert "sums cannot be read" in said["reason"]
    job.goes_on()
    job.check_lines()
    job.end()


@pytest.mark.long
def test_moves_do_not_put_the_next_one_off(lab: LabUnderTest) -> None:
    pid = lab.spawn(HOME, ["mosrun", "-q", "-A", "10s", "sleep", "1000"])
    lab.wait_for(lambda: listed(lab, pid), "it is saved")

    def saved_between_moves() -> bool:
        for node in ("n2", "n3"):
            lab.run(HOME, f"migrate {pid} {node}; sleep 1")
        return len(listed(lab, pid)) > 1

    lab.wait_for(saved_between_moves, "it is saved again")


@pytest.mark.thorough
def test_what_is_not_covered_is_named_at_the_start(lab: LabUnderTest) -> None:
    with read_only(lab, HOME):
        line = "exec > /tmp/both; mosrun -A 5 true 3< /dev/urandom; true"
        with_socket = "import os, socket, sys; a, b = socket.socketpair(); os.dup2(a.fileno(), 9); os.system(sys.argv[1])"
        said = lab.run(HOME, ["python3", "-S", "-c", with_socket, line], check=True).stderr
    for words in ("cannot be written", "its input is a pipe", "its output is /tmp/both", "3 is the device /dev/urandom", "9 is a socket"):
        assert words in said
    assert len(lab.run(HOME, "mosrun -A 5 true < /dev/null > /tmp/own; true", check=True).stderr.splitlines()) == 1
