"""A node falls silent in the middle of a move, and stays so: the order is answered, and a job with a checkpoint goes on, once."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
from omtools.moslab import enter

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job, events
from tests.support.faults.helpers import helpers
from tests.support.waiting import PATIENCE

long = pytest.mark.long


@pytest.fixture
def saved(lab: LabUnderTest, job: Job) -> Job:
    job.move("n2")
    lab.ask(HOME, "save", wait=PATIENCE, pid=job.pid)
    return job


def goes_on_without(lab: LabUnderTest, job: Job, node: str) -> None:
    job.until(lambda: events(lab, job, "recover"), "it is started again")
    job.until(lambda: any(e.get("was") == "stored" and e["outcome"] == "arrived" for e in events(lab, job, "move")), "it has a host")
    job.goes_on()
    job.until(lambda: len(job.copies()) == 1, "there is no other copy")
    job.check_lines()
    lab.start(node)
    job.end()


@pytest.mark.parametrize(
    ("node", "point"),
    [
        pytest.param("n2", "after_dump", marks=pytest.mark.thorough),
        pytest.param("n3", "before_running", marks=long),
        pytest.param("n3", "after_go", marks=long),
    ],
)
def test_a_saved_job_goes_on(lab: LabUnderTest, saved: Job, faults: Faults, node: str, point: str) -> None:
    faults.set(node, point, "hang")
    move = Background(saved, "n3")
    faults.wait(node, point)
    lab.kill(node)
    assert move.wait().returncode in (4, 5)
    goes_on_without(lab, saved, node)


@long
def test_the_host_dies_while_home_has_no_omdiscd(lab: LabUnderTest, saved: Job) -> None:
    """The next one never hears of that node."""
    for node in (HOME, "n3"):
        lab.signal(node, lab.daemon_pid(node), signal.SIGKILL)
    lab.kill("n2")
    for node in (HOME, "n3"):
        enter.start_daemon(lab.lab, lab.lab.node(node))
    lab.wait_for(lambda: lab.run(HOME, ["mosps"]).returncode == 0, "omdiscd serves")
    goes_on_without(lab, saved, "n2")


@long
@pytest.mark.parametrize(("node", "point", "status"), [("n2", "after_dump", 5), ("n3", "before_running", 0)])
def test_the_order_is_answered_without_the_source(lab: LabUnderTest, job: Job, faults: Faults, node: str, point: str, status: int) -> None:
    job.move("n2")
    faults.set(node, point, "hang")
    move = Background(job, "n3", "--mode", "full")
    faults.wait(node, point)
    lab.kill("n2")
    if node == "n3":
        faults.clear(node, point)
        job.runs_once("n3")
    assert move.wait().returncode == status, move.result
    lab.start("n2")
    job.end()


@long
@pytest.mark.parametrize(("node", "point"), [("n3", "before_running"), ("n3", "before_prepare")])
def test_a_move_lets_nothing_run_without_home(lab: LabUnderTest, faults: Faults, node: str, point: str) -> None:
    """It uses no file, so that nothing but its lease stops it."""
    pid = lab.spawn(HOME, ["python3", "-S", "-c", "import time\nprint(flush=True)\nwhile True: time.sleep(0.01)"])
    lab.wait_for(lambda: lab.output(HOME, pid), "it runs")
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=pid, to="n2")
    lab.ask(HOME, "save", wait=PATIENCE, pid=pid)
    faults.set(node, point, "hang")
    lab.spawn(HOME, ["migrate", str(pid), "n3"])
    faults.wait(node, point)
    lab.cut(HOME)
    if point == "before_running":
        faults.clear(node, point)
    [row] = lab.wait_for(lambda: [g for g in lab.ask("n2", "guests", all=True)["guests"] if g["stands"]], "it stands still where it was")
    assert row["state"] == "moving" or point == "before_running"
    assert not lab.guests("n3")


@long
def test_a_node_loses_power_while_its_keeper_waits_for_homes_files(lab: LabUnderTest, job: Job) -> None:
    job.move("n2")
    [guest] = lab.wait_for(lambda: lab.ask("n2", "guests", all=True)["guests"], "its host knows it")
    [keeper] = [h.pid for h in helpers(lab) if h.kind == "mig.cell.keeper"][:1]
    lab.cut(HOME)

    def waits() -> bool:
        lab.spawn("n2", ["migrate", "--dry-run", str(guest["host_pid"]), "n3"])
        time.sleep(1)
        return any("request_wait" in f.read_text() for f in Path(f"/proc/{keeper}/task").glob("*/wchan"))

    lab.wait_for(waits, "it looks at the guest's files")
    lab.kill("n2")  # which looks whether anything is left
