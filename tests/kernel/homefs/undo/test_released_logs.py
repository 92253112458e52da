"""An undo log and a guard's store that version 0.1 wrote (``released_disk.py``) are still of use."""

from __future__ import annotations

import ast
import lzma
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.guard.files.store import Replica
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.restore import undo
from mig.homefs.undo.rollback.rights import User
from mig.kernel import libc
from tests.support.kernel.guard_trial import brought_home, differences
from tests.support.kernel.released_disk import TOP
from tests.support.kernel.squashed import private_mounts
from tests.support.kernel.undo_picture import Picture, picture
from tests.support.kernel.weak_disk import mount

LOG, WORK, USER = f"{TOP}/kept/undo", Path(TOP, "work"), User(1000, 1000)


@pytest.fixture(autouse=True)
def disk(tmp_path: Path) -> Iterator[None]:
    (image := tmp_path / "image").write_bytes(lzma.decompress(Path(__file__).with_name("released_disk.xz").read_bytes()))
    with private_mounts():
        mount(str(image), TOP)
        try:
            assert not os.path.exists(f"{LOG}/1/sums"), "it is of the old format"
            yield
        finally:
            libc.umount2(TOP, libc.MNT_DETACH)


def at(mark: int) -> Picture:
    was: Picture = ast.literal_eval(Path(TOP, f"picture-{mark}").read_text())
    return was


@pytest.mark.parametrize("power_failed", [False, True])
@pytest.mark.parametrize("marks", [(1,), (2, 1)])
def test_its_log_is_undone(marks: tuple[int, ...], power_failed: bool) -> None:
    assert not power_failed or repair(LOG, marks[0], 1 << 62, user=USER) == []
    for mark in marks:
        assert undo(LOG, mark, user=USER).conflicts == []
        assert picture(str(WORK)) == at(mark)


def test_its_guard_takes_over_and_the_results_come_home(tmp_path: Path) -> None:
    store, tree = Replica(f"{TOP}/guard"), Path(TOP, "guard/tree")
    store.lay_out(tree)
    assert store.mark == 1 and differences(at(1), tree / "work") == []
    (tree / "work/appended").write_text("at the guard")
    assert undo(LOG, 1, user=USER).conflicts == []
    kept = shutil.copytree(f"{TOP}/kept", tmp_path / "kept")  # results want more room than that disk has
    assert brought_home(store, tree, str(kept), TOP) == [] and (WORK / "appended").read_text() == "at the guard"
