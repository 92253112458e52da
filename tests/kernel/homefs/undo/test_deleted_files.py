"""A temporary file that somebody has deleted on purpose does not come back silently, whenever that was."""

from __future__ import annotations

import dataclasses
import os
import stat
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from mig import paths
from mig.agent.recovery.job_files import JobFiles
from mig.agent.resources.resources import Resources
from mig.checkpoints import disk
from mig.checkpoints.disk import About, CheckpointDir, State
from mig.checkpoints.files import findings, outdated
from mig.checkpoints.files.entry import USED, Entry
from mig.criu import images
from mig.kernel import pidfd
from mig.model import ProcessFacts
from tests.support.kernel.homefs_host import Home, Host, home, host

__all__ = ["home", "host"]


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(paths, "RUN", tmp_path)
    monkeypatch.setattr(disk, "DIRECTORY", tmp_path / "checkpoints")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


def saved(boot: str, entries: list[Entry]) -> CheckpointDir:
    (kept := CheckpointDir.named("job")).open(About(7, 1, boot, "job", 0, 0))
    images.write_entries(kept.begin(1, 0) / "files.img", bytes(8), [])
    facts = ProcessFacts(7, 1, "", "job", 0, 0, 1, 7, 7, 0, 0, [7], [7])
    kept.finish(1, State(facts, time.time(), "n2", files=[e.to_map() for e in entries]))
    return kept


def recover(kept: CheckpointDir) -> tuple[list[bytes], str]:
    """Return the files that count as removed, and the warnings."""
    outdated.Scanner(kept).scan()
    (files := JobFiles(kept, cast(Resources, SimpleNamespace(view=None)))).check(kept, 1, kept.state(1), booted=True)
    return files.removed, "".join(findings.read(kept).warnings)


@pytest.mark.parametrize("tmp_survives", [False, True])
def test_after_the_boot(top: Path, tmp_survives: bool) -> None:
    """The boot has left the files, or a recovery that then failed has restored them."""
    near, used = top / "near", top / "used"
    links = [Entry(bytes(path), stat.S_IFLNK, 0, 1, 1, 1, 0, 0, USED * (path == used), target=b"x") for path in (near, used)]
    directory = Entry.of(bytes(top), top.stat())
    kept = saved("an earlier boot", [directory if tmp_survives else dataclasses.replace(directory, ino=1), *links])
    if not tmp_survives:
        assert recover(kept) == ([], "")
        near.unlink()
        used.unlink()
    for _ in range(2):
        removed, warnings = recover(kept)
        assert os.listdir(top) == ["used"] and removed == [bytes(near)] and str(used) in warnings


@pytest.mark.parametrize("tmp_survives", [False, True])
def test_a_guess_that_was_deleted_after_the_boot_comes_back_with_a_warning(top: Path, tmp_survives: bool) -> None:
    guess = Entry(bytes(top / "guess"), stat.S_IFLNK, 0, 1, 1, 1, 0, 0, USED, target=b"x", is_guess=True)
    directory = Entry.of(bytes(top), top.stat())
    removed, warnings = recover(saved("an earlier boot", [directory if tmp_survives else dataclasses.replace(directory, ino=1), guess]))
    assert os.listdir(top) == ["guess"] and not removed and (guess.name in warnings) == tmp_survives


def test_after_the_job_has_written_to_it(home: Home, host: Host, top: Path) -> None:
    for name in (names := ("deleted by others", "deleted by the job", "written")):
        (top / name).write_text("old")
    kept = saved(pidfd.boot_id(), [Entry.of(bytes(top / name), (top / name).stat(), USED) for name in names])
    home.ask("mark", number=1, directory=str(kept.undo))
    there = os.path.relpath(top, home.here)
    host.run(f"os.chdir('{there}'); [open(name, 'w').write('longer') for name in {names}]; os.unlink('deleted by the job')")
    (scanner := outdated.Scanner(kept)).scan()
    (top / "deleted by others").unlink()
    scanner.scan()
    home.ask("forget marks", before=-1)
    (top / "written").unlink()  # the boot
    state = kept.state(1)
    assert outdated.after_boot(kept, 1, state.taken, [Entry.from_map(m) for m in state.files or ()])[0] == {bytes(top / names[0])}
