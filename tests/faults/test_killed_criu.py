"""CRIU is killed in the middle of its work, which lasts too short a time for the kills by chance of other tests to meet it often."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest

from .conftest import HOME, Background, Faults, Job
from .helpers import helpers, kill


def kill_at_work(lab: LabUnderTest, node: str, move: Background, after: float) -> bool:
    """The CRIU of that node, so many seconds after it has taken the title of its work; False where the move was over before."""
    while move.result is None:
        for pid in [h.pid for h in helpers(lab) if (h.node, h.kind) == (node, "criu")]:
            with contextlib.suppress(OSError), open(os.pidfd_open(pid)) as it:
                while title := Path(f"/proc/{pid}/cmdline").read_bytes():
                    if b"criu: " in title:
                        time.sleep(after)
                        signal.pidfd_send_signal(it.fileno(), signal.SIGKILL)
                        return True
                    time.sleep(0.0005)
    return False


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("moves", [pytest.param(6, marks=pytest.mark.thorough), pytest.param(300, marks=pytest.mark.long)])
@pytest.mark.parametrize("side", ["source", "destination"])
def test_at_some_moment(lab: LabUnderTest, job: Job, side: str, moves: int) -> None:
    """``SEED=N`` and ``MOVES=N`` in the environment: the same moments again, so many."""
    seed = int(os.environ.get("SEED") or random.randrange(1 << 30))
    print(f"\nCRIU is killed with seed {seed}")
    chance, seen, at = random.Random(seed), Counter(), HOME
    for _ in range(int(os.environ.get("MOVES", moves))):
        to = chance.choice([x for x in ("n1", "n2", "n3") if x != at])
        move = Background(job, "home" if to == HOME else to)
        killed = kill_at_work(lab, at if side == "source" else to, move, chance.uniform(0, 0.025))
        r = move.wait()
        assert r.returncode == 0 or f"still running on {at}" in r.stderr, r.stderr
        job.runs_once(at := at if r.returncode else to)
        assert "ERROR" not in lab.output(HOME, job.pid)
        seen["not killed" if not killed else "rolled back" if r.returncode else "arrived"] += 1
    print(dict(seen))
    job.end()


@pytest.mark.parametrize("point", ["before_thaw", pytest.param("at_barrier", marks=pytest.mark.thorough)])
def test_when_the_copy_is_complete(lab: LabUnderTest, job: Job, faults: Faults, point: str) -> None:
    """It had only to let go of it."""
    faults.set("n2", point, "hang")
    move = Background(job, "n2")
    faults.wait("n2", point)
    kill(lab, "n2", "criu")
    faults.clear("n2", point)
    assert move.wait().returncode == 0
    job.runs_once("n2")
    job.move("n3")
    job.end()
