"""Jobs that survive the death of their host: they end with the very output and files that they would have had without it."""

from __future__ import annotations

import signal

import pytest

from mig.homefs.undo.writer import durable
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, faults, nothing_left
from tests.support.faults.checkpointed_job import LINES, Expected, Surviving, checkpoints, expected, restart_home, safe_checkpoints
from tests.support.lab.helpers import Shell
from tests.support.waiting import PATIENCE

__all__ = ["expected", "faults"]  # fixtures


@pytest.mark.thorough
def test_a_job_survives_the_death_of_its_hosts(lab: LabUnderTest, expected: Expected) -> None:
    """Two hosts die, one after the other, each some time after a checkpoint."""
    lab.admit_as_real(True)
    job = Surviving(lab, "moved", "-A", "5s", "-N", "n2")
    for lost in (1, 2):
        lab.wait_for(job.is_away, "it runs elsewhere")
        seen = job.saved()
        lab.wait_for(lambda seen=seen: job.saved() > seen, "it is saved there")
        host = job.host()
        lab.kill(host)
        lab.wait_for(lambda lost=lost: len(lab.events(HOME, kind="recover", outcome="stored", pid=job.first_pid)) == lost, "its restart")
        lab.start(host)
    assert job.end() == expected
    nothing_left(lab)
    assert not checkpoints(lab)


@pytest.mark.long
def test_somebody_deletes_all_checkpoints(lab: LabUnderTest, expected: Expected) -> None:
    """The next one is the first of a new row, from which the job is started again."""
    lab.admit_as_real(True)
    job = Surviving(lab, "deleted", "-A", "5s", "-N", "n2")
    lab.wait_for(lambda: job.is_away() and job.saved(), "it is saved elsewhere")
    lab.run(HOME, "rm -r /var/lib/mig/checkpoints/*", check=True)
    seen = job.saved()
    lab.wait_for(lambda: job.saved() > seen, "it is saved again")
    lab.kill("n2")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=job.first_pid), "it is started again")
    lab.start("n2")
    assert job.end() == expected
    assert not checkpoints(lab)


@pytest.mark.long
def test_a_job_survives_the_restart_of_its_home(lab: LabUnderTest, expected: Expected) -> None:
    """Nobody does anything.  Its pipes are gone; what it writes into files is as it would have been."""
    lab.admit_as_real(True)
    job = Surviving(lab, "restarted", "-A", "5s")
    lab.wait_for(lambda: job.saved() > 1, "it is saved")
    restart_home(lab)
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored"), "it is started again")
    job.let_end()
    lab.wait_for(lambda: lab.events(HOME, kind="end"), "it ends")
    assert job.files() == expected[1]
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")


COUNTS = """
import os, select, sys, time
os.read(0, 99)
open(sys.argv[1] + ".begun", "w").close()
while not os.path.exists("/var/tmp/read-on"):
    time.sleep(0.05)
ended = select.select([0], [], [], float(sys.argv[2]))[0] and not os.read(0, 99)
open(sys.argv[1], "w").write("all" if ended else "a part")
"""


@pytest.mark.long
def test_a_part_of_its_input_is_not_taken_for_all_after_a_restart(lab: LabUnderTest) -> None:
    lab.admit_as_real(True)
    for name, feeds, waits in (("whole", "echo one", 600), ("cut", "echo one; sleep 1000", 3)):
        job = f'cd /var/tmp; ({feeds}) | mosrun -q -A 5s python3 -S -c "$0" {name} {waits} >/dev/null 2>&1'
        lab.spawn(HOME, ["sh", "-c", job, COUNTS], uid=1000)
        lab.wait_for(lab.path(HOME, f"/var/tmp/{name}.begun").exists, "it has read")
    for pid in {g["pid"] for g in lab.guests(HOME)}:
        lab.wait_for(lambda pid=pid: lab.run(HOME, ["migrate", str(pid), "--checkpoint"]).returncode == 0, "it is saved")
    restart_home(lab)
    lab.path(HOME, "/var/tmp/read-on").touch()
    lab.wait_for(lambda: len(lab.events(HOME, kind="end")) == 2, "both end")
    assert [lab.path(HOME, f"/var/tmp/{name}").read_text() for name in ("whole", "cut")] == ["all", "a part"]
    (told,) = lab.events(HOME, kind="recover", outcome="cut off")
    assert "had not finished" in told["reason"]
    lab.wait_for(lambda: not checkpoints(lab), "their checkpoints go")


@pytest.mark.thorough
def test_nothing_of_a_guest_outlives_a_power_failure(lab: LabUnderTest) -> None:
    """Its keeper has its output open, which is a file of home's, and waited for home for ever."""
    lab.admit_as_real(False)
    lab.spawn(HOME, ["sh", "-c", "{ mosrun -q -N n2 sleep 1000; true; } > /var/tmp/output"])
    lab.wait_for(lambda: any(g["where"] == "n2" and g["state"] == "running" for g in lab.guests(HOME)), "it runs elsewhere")
    lab.kill("n2")  # which looks whether anything is left
    lab.start("n2")


@pytest.mark.thorough
def test_a_shell_writes_nothing_into_the_files_of_a_job_that_goes_on(lab: LabUnderTest) -> None:
    """It would say "Terminated" there, and home could not put the file back, which somebody else had changed."""
    lab.admit_as_real(False)
    counts = """
import os, time
for n in range(200):
    print(n, flush=True)
    while n == 100 and not os.path.exists("/var/tmp/enough"): time.sleep(0.1)
"""
    lab.spawn(HOME, ["sh", "-c", 'cd /var/tmp && mosrun -q -A 5s python3 -S -c "$0" > counted 2>&1', counts])
    pid = lab.wait_for(lambda: next((g["pid"] for g in lab.guests(HOME) if g["comm"] == "python3"), 0), "it runs in its cell")
    lab.wait_for(lambda: len(lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid)) > 1, "it is saved")
    restart_home(lab)
    lab.path(HOME, "/var/tmp/enough").touch()
    lab.wait_for(lambda: lab.events(HOME, kind="end", comm="python3"), "it ends")
    assert lab.path(HOME, "/var/tmp/counted").read_text() == "".join(f"{n}\n" for n in range(200))


@pytest.mark.thorough
def test_a_job_survives_a_power_failure_of_its_home(lab: LabUnderTest, expected: Expected) -> None:
    """It runs on another node, which does not hear of that: never do two copies run, and nothing of the old one stays there."""
    lab.admit_as_real(True)
    job = Surviving(lab, "powerless", "-A", "5s", "-N", "n2")
    lab.wait_for(lambda: job.saved() and safe_checkpoints(lab), "a checkpoint is safe")
    lab.wait_for(job.is_away, "it runs elsewhere")
    lab.kill(HOME)
    lab.start(HOME)

    def is_started_again() -> bool:
        assert len(job.running()) <= 1
        return bool(lab.events(HOME, kind="recover", outcome="stored"))

    lab.wait_for(is_started_again, "it is started again")
    for _ in range(5):
        assert len(job.running()) <= 1
    job.let_end()
    lab.wait_for(lambda: lab.events(HOME, kind="end"), "it ends")
    assert job.files() == expected[1]
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")
    nothing_left(lab)


@pytest.mark.long
def test_a_process_is_started_again_by_hand(lab: LabUnderTest, expected: Expected) -> None:
    """It was saved at home, before that was restarted; its last checkpoint is damaged, and the one before it is taken when it is named."""
    output, files = expected
    job = Surviving(lab, "by-hand")
    lab.wait_for(lambda: job.pid, "it runs")
    first = lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)["result"]["checkpoint"]
    said = len(job.files()["log"].splitlines())
    second = lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)["result"]["checkpoint"]
    lab.kill(HOME)
    lab.start(HOME)
    job.let_end()
    image = next((lab.path(HOME, f"/var/lib/mig/checkpoints/{second}/img")).glob("pages-*"))
    image.write_bytes(image.read_bytes()[:-1] + b"?")
    for name in safe_checkpoints(lab):  # as if power had failed a moment earlier
        durable.forget(str(lab.path(HOME, f"/var/lib/mig/checkpoints/{name}/undo")))
    r = lab.run(HOME, ["mosctl", "recover", "--force", second], 1000)
    assert r.returncode != 0 and f"{image.name} does not match its checksum" in r.stderr, r
    r = lab.run(HOME, ["mosctl", "recover", first], 1000, input=LINES)
    assert r.returncode == 3 and "was not shut down cleanly" in r.stderr, r
    r = lab.run(HOME, ["mosctl", "recover", "--force", first], 1000, input=LINES)
    assert r.returncode == 0, r
    assert job.files() == files
    assert output.endswith(r.stdout) and len(r.stdout.splitlines()) >= len(output.splitlines()) - said - 1


@pytest.mark.thorough
def test_a_terminal_waits_for_its_job(lab: LabUnderTest) -> None:
    """What is typed while its host is dead is read by the job that goes on."""
    lab.admit_as_real(True)
    sh = Shell(lab)
    sh.type("mosrun -q -A 5s -N n2 python3 -c 'while True: print(input()[::-1])'")
    sh.c.sendline("abc")
    sh.expect("cba")
    lab.wait_for(lambda: len(lab.events(HOME, kind="checkpoint", outcome="saved", comm="python3")) > 1, "it is saved")
    lab.kill("n2")
    sh.c.sendline("typed meanwhile")
    sh.expect("elihwnaem depyt")
    sh.c.sendline("def")
    sh.expect("fed")
    sh.c.sendcontrol("c")
    sh.prompt()
    assert sh.status() == 130
    lab.start("n2")


@pytest.mark.parametrize("name", ["53-1-2/7", "nonsense"])
def test_an_unknown_checkpoint(lab: LabUnderTest, name: str) -> None:
    """It is named in the answer."""
    r = lab.run(HOME, ["mosctl", "recover", name])
    assert (r.returncode, f"there is no checkpoint {name!r}" in r.stderr) == (2, True), r


@pytest.mark.thorough
def test_a_job_that_cannot_be_saved_runs_on(lab: LabUnderTest) -> None:
    """What is in the way is only found when it stands dumped: a file that it has open has lost the name by which it was opened."""
    lab.admit_as_real(False)
    program = """
import os, time
os.chdir("/var/tmp")
f = open("renamed", "w")
os.link("renamed", "other")
os.unlink("renamed")
while not os.path.exists("renamed.end"):
    f.write("x")
    f.flush()
    time.sleep(0.05)
"""
    pid = lab.spawn(HOME, ["mosrun", "-q", "-A", "5s", "python3", "-S", "-c", program])
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="failed", pid=pid), "it cannot be saved")
    there = lab.path(HOME, "/var/tmp")
    written = (there / "other").stat().st_size
    lab.wait_for(lambda: (there / "other").stat().st_size > written + 3, "it goes on")
    assert not list(there.glob("link_remap*"))  # names of the dump, which are taken back before it goes on
    (there / "renamed.end").touch()
    lab.wait_for(lambda: lab.events(HOME, kind="end", comm="python3", pid=pid), "it ends")


@pytest.mark.thorough
def test_a_job_that_is_restarted_before_its_first_checkpoint_leaves_nothing(lab: LabUnderTest, faults: Faults) -> None:
    """Its host loses power while it stands dumped."""
    lab.admit_as_real(False)
    faults.set("n2", "after_dump", "hang")
    pid = lab.spawn(HOME, ["mosrun", "-q", "-A", "5s", "-N", "n2", "sleep", "1000"])
    faults.wait("n2", "after_dump")
    assert checkpoints(lab)
    lab.kill("n2")
    lab.start("n2")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=pid), "it is restarted")
    lab.signal(HOME, pid, signal.SIGKILL)
    lab.wait_for(lambda: not checkpoints(lab), "what was made for its checkpoints is gone")
