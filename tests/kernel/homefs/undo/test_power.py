"""Home loses power: its files go back to the last safe mark all the same."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.restore import undo
from mig.homefs.undo.writer import durable
from tests.support.kernel.homefs_host import REPO, Home, Host, home, host
from tests.support.kernel.undo_log import BEFORE, log_directory
from tests.support.kernel.undo_picture import picture
from tests.support.waiting import some, until

__all__ = ["home", "host", "log_directory"]


@pytest.mark.parametrize(("first", "count"), some([(0, 8), *((n, 100) for n in range(1000, 3000, 100))], (0, 8)))
@pytest.mark.thorough
def test_a_disk_loses_what_was_not_flushed(first: int, count: int) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.kernel.power_trial", str(first), str(count)], cwd=REPO, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("seed", range(3))
def test_the_end_of_the_log_is_torn(home: Home, host: Host, log_directory: str, seed: int) -> None:
    """It tells of changes that were not begun: behind what the guest has waited for, anything may be there."""
    home.run(BEFORE)
    tree, chance = f"{home.here}/tree", random.Random(seed)
    before = picture(tree)
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    host.run('os.chdir("tree"); open("old", "r+").write("x"); open("new", "w").write("x"); os.unlink("sub/other"); os.rename("sub", "bus")')
    until(lambda: durable.noted(log_directory) == 1, "the mark is safe")
    home.proc.kill()
    home.proc.wait()
    log = Path(log_directory, "1", "log")
    end = [end for _, end in r.whole(log.read_bytes())][-1]
    with log.open("r+b") as f:
        f.truncate(end + chance.randrange(5000))
        f.seek(end)
        f.write(r.pack(r.Make(1, b"never made", False))[: chance.randrange(1, 30)])
        f.write(chance.choice((b"", bytes(500), chance.randbytes(500))))
    assert repair(log_directory, 1, time.time_ns()) == [] and undo(log_directory, 1, lasting=True).conflicts == []
    assert picture(tree) == before


def test_a_log_that_has_lost_what_was_on_the_disk_is_refused(home: Home, host: Host, log_directory: str) -> None:
    home.run(BEFORE)
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    host.run('os.chdir("tree"); open("old", "r+").write("x"); open("new", "w").write("x")')
    slots = Path(log_directory, "1", "seen")
    until(lambda: r.SETTLED.unpack_from(slots.read_bytes(), r.SETTLED_AT)[1] > r.BEGINNING.size, "it is on the disk")
    home.proc.kill()
    home.proc.wait()
    log = Path(log_directory, "1", "log")
    os.truncate(log, r.BEGINNING.size + 20)
    assert repair(log_directory, 1, time.time_ns()) == ["the log of what the job has changed since is damaged: its end is missing"]


def test_what_others_have_changed_when_power_is_back_is_not_undone(home: Home, host: Host, log_directory: str) -> None:
    home.run(BEFORE)
    old = Path(home.here, "tree/old")
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    host.run('open("tree/old", "r+").write("x")')
    home.proc.kill()
    home.proc.wait()
    failed = time.time_ns()
    while old.stat().st_ctime_ns <= failed:
        old.write_bytes(b"mine")
    assert repair(log_directory, 1, failed) == []
    assert undo(log_directory, 1).conflicts == [f"{old}: somebody else has changed it"] and old.read_bytes() == b"mine"
