"""An agent that dies at any step of adopting a checkpoint leaves a job that the next one can recover."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from mig.checkpoints import home_files
from mig.checkpoints.disk import About, CheckpointDir, State
from mig.homefs.undo.writer import durable
from mig.homefs.undo.writer.generation import Generation
from mig.kernel import pidfd
from mig.model import ProcessFacts
from tests.support.kernel.forked import Python

ADOPT = """
import dataclasses, itertools, os, pathlib, sys
from mig.checkpoints.disk import CheckpointDir
from mig.homefs.undo.writer.generation import Generation
from mig.kernel import pidfd
old, new = (CheckpointDir(pathlib.Path(sys.argv[1], name)) for name in ("old", "new"))
about, steps = dataclasses.replace(old.about(), boot=pidfd.boot_id()), itertools.count()
def die(event, args):
    is_change = event in ("os.rename", "os.remove", "os.rmdir", "os.mkdir") or event == "open" and args[2] & os.O_CREAT
    if is_change and next(steps) == int(sys.argv[2]):
        os._exit(9)
sys.addaudithook(die)
Generation(str(new.undo), new.adopt(old, 2, about))  # the file server sets that mark again
os._exit(0)
"""


def rolled_back_to_2(directory: Path, cause: str) -> None:
    kept, boot = CheckpointDir(directory), pidfd.boot_id() if cause == "agent" else "0f1e2d3c-4b5a"
    kept.open(About(7, 1234, boot, "job", 1000, 1000))
    for number in (1, 2, 3) if cause == "power" else (1, 2):
        (kept.begin(number, 1) / "pages-1.img").write_text(str(number))
        kept.finish(number, State(ProcessFacts(7, 1234, boot, "job", 1000, 1000, 1, 7, 7, 0, 0, [7], [7]), 5.0, "n2"))
    for number in (1, 2):
        Generation(str(kept.undo), number).close()
    if cause == "power":
        durable.note(str(kept.undo), 2)
    elif cause == "shutdown":
        (directory / "in-order").touch()


@pytest.mark.thorough
@pytest.mark.parametrize("cause", ["agent", "shutdown", "power"])
def test_every_step_leaves_a_recoverable_job(tmp_path: Path, cause: str) -> None:
    for step in itertools.count():
        place = tmp_path / str(step)
        rolled_back_to_2(place / "old", cause)
        status = Python(ADOPT, str(place), str(step)).wait()
        assert status in (0, 9)
        (kept,) = map(CheckpointDir, place.iterdir())
        number, _ = kept.last_good(kept.best())
        assert kept.trusted(number), step
        assert not home_files.put_back(kept, number).conflicts, step
        heir = CheckpointDir(place / "next")
        number = heir.adopt(kept, number, kept.about())
        assert heir.numbers() == [number] and (heir.load(number)[0] / "pages-1.img").read_text() == "2", step
        if not status:
            break
    assert step > 5
