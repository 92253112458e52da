"""What was typed for a job is read once and in order, whatever breaks while it stands still for a checkpoint or a move."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from pathlib import Path

import pytest

from mig.errors import MigError
from mig.faults import Fault
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, faults
from tests.support.faults.checkpointed_job import Surviving, undisturbed
from tests.support.waiting import PATIENCE, some

__all__ = ["faults"]  # a fixture

CUT_S = 7.0
"""Seconds after which a host has its guest stand still, and the pool has not yet started that again elsewhere, or just has."""
SAVED = [("n2", Fault.BEFORE_FREEZE), ("n2", Fault.AFTER_FREEZE), ("n2", Fault.AFTER_DUMP)]
MOVED = [*SAVED, ("n3", Fault.AT_BARRIER), ("n2", Fault.BEFORE_COMMIT), ("n2", Fault.AFTER_COMMIT), ("n3", Fault.AFTER_GO)]
CASES = [
    *itertools.product(["checkpoint"], SAVED, ["power n2", "cut n2"]),
    *itertools.product(["move"], MOVED, ["power n2", "power n3", "cut n1"]),
]
QUICK = [("checkpoint", SAVED[2], "cut n2"), ("move", MOVED[-1], "power n3")]
_numbers = itertools.count()


class Typist(Surviving):
    """It always has something typed that it has not read."""

    script = "typist.py"


@pytest.mark.parametrize(
    ("standing", "at", "breaks"), [*some(QUICK, others=pytest.mark.thorough), *some([c for c in CASES if c not in QUICK])]
)
def test_nothing_typed_is_lost(
    lab: LabUnderTest, faults: Faults, tmp_path: Path, standing: str, at: tuple[str, Fault], breaks: str
) -> None:
    """Its host stands at a point of a checkpoint or of a move from n2 to n3 when a node loses power or is cut off."""
    lab.admit_as_real(True)
    job = Typist(lab, f"typist-{next(_numbers)}", "-q", "-A", "5s", "-N", "n2", terminal=True)
    lab.wait_for(lambda: job.host() == "n2" and job.saved(), "it is saved elsewhere")
    faults.set(*at, "hang")

    def move() -> None:
        with contextlib.suppress(MigError):  # the node breaks that should take it, or tell
            lab.ask(HOME, "migrate", wait=PATIENCE, pid=job.pid, to="n3")

    mover = threading.Thread(target=move if standing == "move" else lambda: None)
    mover.start()
    faults.wait(*at)
    what, node = breaks.split()
    if what == "power":
        lab.kill(node)
        lab.start(node)
    else:
        lab.cut(node)
        time.sleep(CUT_S)
        lab.heal(node)
    if at[0] != node or what != "power":
        faults.clear(*at)
    assert job.end() == undisturbed(job.script, tmp_path)
    mover.join()
