"""After a boot has emptied /tmp, the undo and the checkpoint's copies together restore the job's tree exactly."""

from __future__ import annotations

import contextlib
import os
import stat
import tempfile
from pathlib import Path

import pytest

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.rollback import progress, renumbering, volatile_dirs
from mig.homefs.undo.rollback.history import NOTHING, History
from mig.homefs.undo.rollback.restore import undo
from mig.homefs.undo.rollback.rights import ROOT
from mig.homefs.undo.writer.generation import Generation
from mig.kernel import libc
from tests.support.kernel.boot_trial import trial
from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.kernel.squashed import private_mounts

__all__ = ["home", "host"]


@pytest.mark.parametrize("seed", [5, 9, 10, 13, 23, 193])
def test_random_changes(seed: int) -> None:
    assert trial(seed) == []


@pytest.mark.parametrize("seed", [27, 50, 57])
def test_random_renames_and_links_into_and_out_of_tmp(seed: int) -> None:
    """The seeds have a directory that was moved in, a hard link outside, and a directory that was outside for a while."""
    assert trial(seed, mixed=True) == []


def test_a_file_is_not_split_from_a_hard_link_that_the_undo_has_missed() -> None:
    assert all(line.startswith("refused: /tmp/") and "hard link" in line for line in trial(80, mixed=True))


def test_a_file_that_was_moved_into_tmp_is_missed_although_it_has_another_name() -> None:
    history, key = History(b"/log"), (1, 9)
    paths = (b"/var/tmp", b"/tmp/mig-removed")
    found = [r.Found(n, (1, n), stat.S_IFDIR, 0, 0, 0, 0, 0, 0, 2, path, {}) for n, path in enumerate(paths, 1)]
    changes = r.Rename(1, b"input", 2, b"input", key, False, None, False, 0, False), r.Link(1, b"other", key)
    history.add(0, [*found, *changes], lambda _: r.Seen(0, 0, 0), None)
    assert [line.partition(":")[0] for line in volatile_dirs.moved_in(history, lambda *_: NOTHING)] == ["/var/tmp/input"]


def test_the_copy_of_a_deleted_file_keeps_its_holes(tmp_path: Path) -> None:
    with open(tmp_path / "sparse", "w+b") as f:
        os.pwrite(f.fileno(), b"data", 8 << 20)
        f.truncate(16 << 20)
        files.copy(f.fileno(), None, bytes(copy := tmp_path / "copy"))
    assert copy.read_bytes() == (tmp_path / "sparse").read_bytes() and copy.stat().st_blocks * 512 < 2 << 20


def test_a_recreated_file_keeps_its_number_when_its_device_gets_another(tmp_path: Path) -> None:
    (top := tmp_path / "mount").mkdir()
    with private_mounts(), contextlib.ExitStack() as mounts:
        for boot in range(3):
            libc.mount("tmpfs", str(top), "tmpfs", 0, "")
            mounts.callback(libc.umount2, str(top), libc.MNT_DETACH)
            device = top.stat().st_dev
            if not boot:
                progress.record_recreated(str(tmp_path), {(device, 8): 7})
                renumbering.note(str(tmp_path), {device}, [bytes(top)], ROOT)
            renumbering.follow(str(tmp_path), ROOT)
            assert progress.first_keys(str(tmp_path)) == {(device, 8): (device, 7), (device, 7): (device, 8)}


@pytest.mark.parametrize("data", [b"", b"\x01", b"\x91\x92\x01\x02"])
def test_a_damaged_list_of_devices_is_named(tmp_path: Path, data: bytes) -> None:
    Generation(str(tmp_path), 0).close()
    (tmp_path / progress.DEVICES).write_bytes(data)
    assert f"{tmp_path}/devices is damaged" in undo(str(tmp_path), 0).conflicts[0]


def test_the_copy_of_a_deleted_file_loses_what_was_appended_for_a_while(home: Home, host: Host) -> None:
    (file := Path(home.here, "spool")).write_text("old")
    with tempfile.TemporaryDirectory(prefix="mig-undo-", dir="/dev/shm") as directory:
        assert home.ask("mark", number=1, directory=directory) == {"op": "marked"}
        host.run("""
            f = os.open("spool", os.O_WRONLY | os.O_APPEND); os.write(f, b"new")
            os.link("spool", "other"); os.unlink("spool"); os.ftruncate(f, 3)
        """)
        Path(home.here, "other").unlink()  # as the boot does
        assert undo(directory, 1, booted=True).conflicts == [] and file.read_text() == "old"
        assert home.ask("forget marks", before=-1) == {"op": "marks forgotten"}
