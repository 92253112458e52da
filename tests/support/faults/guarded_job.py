"""A checkpointed job that has a guard."""

from __future__ import annotations

import os
import time

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.checkpointed_job import Expected, Surviving, checkpoints

GUARD = "n3"


class Guarded(Surviving):
    """With n3 as its guard, which has a checkpoint of it."""

    def __init__(self, lab: LabUnderTest, name: str, *options: str) -> None:
        lab.admit_as_real(True)
        self._began = time.time()
        super().__init__(lab, name, "-A", "5s", "--guard", GUARD, *options)
        lab.wait_for(lambda: self.has_been(HOME, "guard", "saved"), "its guard has a checkpoint")
        self.name = next(c["checkpoint"] for c in lab.ask(GUARD, "checkpoints")["checkpoints"]).partition("/")[0]

    def has_been(self, node: str, kind: str, outcome: str) -> bool:
        """Whether there was such an event since this job began."""
        return bool(self.lab.events(node, after=self._began, kind=kind, outcome=outcome))

    def let_end_there(self) -> None:
        """As :meth:`let_end`, at the guard."""
        tree = self.lab.path(GUARD, f"/var/lib/mig/guards/{self.name}/files/tree")
        (fresh := tree.parent / "end").touch()
        os.chown(fresh, 1000, 1000)  # a file of root's could not come home
        fresh.rename(tree / f"{self.directory}.end".lstrip("/"))

    def taken_over(self) -> bool:
        """By its guard; never do two copies run."""
        assert len(self.running()) <= 1
        return self.has_been(GUARD, "recover", "stored")


def home_has_all(lab: LabUnderTest, job: Guarded, expected: Expected) -> None:
    """The results, and nothing that is of no use any more."""
    lab.wait_for(lambda: job.has_been(HOME, "guard", "came home"), "its results are at home")
    assert job.files() == expected[1]
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")
    lab.wait_for(lambda: not lab.ask(GUARD, "checkpoints")["checkpoints"], "its guard forgets it")
    nothing_left(lab)
