"""Journals go when nobody can ask for them any more, and no sooner; a damaged one never lets a process do its work twice."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from mig.migration.journal import BEGIN, PREPARED, RUNNING, Journal
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job, nothing_left
from tests.support.faults.helpers import helpers


def journals(lab: LabUnderTest, node: str) -> Path:
    return lab.path(node, "/run/mig/journal")


def kill_agent(lab: LabUnderTest) -> None:
    for h in helpers(lab):
        if h.kind == "mig.agent.main":
            os.kill(h.pid, signal.SIGKILL)


@pytest.mark.thorough
def test_the_source_ends_before_it_has_the_verdict(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    job.move("n2")
    faults.set("n3", "after_go", "hang")
    move = Background(job, "n3")
    faults.wait("n3", "after_go")
    kill_agent(lab)
    lab.wait_for(lambda: not os.listdir(journals(lab, "n2")), "the source has ended with the agent")
    faults.clear("n3", "after_go")
    move.wait()
    nothing_left(lab)


def test_a_verdict_stays_while_its_source_may_ask(lab: LabUnderTest) -> None:
    source = next(n["id"] for n in lab.ask("n3", "status")["nodes"] if n["name"] == "n2")
    asks = Journal("0-1-1", "source", journals(lab, "n2"))
    asks.write(BEGIN)
    wanted, unwanted = (Journal(mid, "destination", journals(lab, "n3")) for mid in ("0-1-1", "0-1-2"))
    for j in (wanted, unwanted):
        j.write(RUNNING)  # first, or it could be swept in between
        j.write(PREPARED, keeper=1, start=0, boot="its keeper is dead", source=source)
    lab.wait_for(lambda: not unwanted.path.exists(), "the other one is forgotten")
    assert RUNNING in wanted.names()
    asks.forget()
    wanted.forget()


@pytest.mark.parametrize("point", ["at_barrier", pytest.param("after_go", marks=pytest.mark.long)])
def test_the_end_of_a_dead_agents_journal_is_damaged(lab: LabUnderTest, job: Job, faults: Faults, point: str) -> None:
    """The commit may have been there, so the destination is asked."""
    faults.set("n2", point, "hang")
    move = Background(job, "n2")
    faults.wait("n2", point)
    [file] = journals(lab, HOME).iterdir()
    file.write_bytes(file.read_bytes().partition(b"COMMIT")[0] + bytes(8))
    kill_agent(lab)
    faults.clear("n2", point)
    move.wait()
    if point == "at_barrier":
        job.runs_once(HOME)
    else:
        job.until(job.gone, "it has ended with its agent")
        job.check_lines()
    job.end()


@pytest.mark.long
def test_all_of_it_is_damaged(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    faults.set("n2", "at_barrier", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "at_barrier")
    [file] = journals(lab, HOME).iterdir()
    file.write_bytes(bytes(100))
    kill_agent(lab)
    faults.clear("n2", "at_barrier")
    [said] = lab.wait_for(lambda: lab.events(HOME, kind="journal", mid=file.stem), "home tells of it")
    assert "stays frozen" in said["reason"] and not job.running()
    assert move.wait().returncode == 5
    job.end()
