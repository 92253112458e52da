"""A file that cannot be opened for lack of descriptors does not count as missing."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.guard import send_results
from mig.guard.files import as_user
from mig.homefs.undo import files
from mig.homefs.undo.rollback.restore import undo
from tests.support.kernel.homefs_host import Home, home
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_picture import picture
from tests.support.kernel.undo_scene import OLD, Scene

__all__ = ["home", "log_directory"]


@contextlib.contextmanager
def spare_descriptors(count: int, pid: int) -> Iterator[None]:
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    free = [fd for fd in range(1000) if not os.path.lexists(f"/proc/{pid}/fd/{fd}")]
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (free[count], limits[1]))
    try:
        yield
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


@pytest.mark.parametrize("change", ["unlink", "rename"])
def test_a_name_does_not_change_without_a_record(home: Home, log_directory: str, change: str) -> None:
    s = Scene(home, log_directory)
    s.write(b"job", name="new")
    path = Path(s.job, "f")
    path.stat(), path.with_name("new").stat()
    with spare_descriptors(0, home.pid), contextlib.suppress(OSError):
        path.unlink() if change == "unlink" else path.with_name("new").rename(path)
    assert s.undo() == [] and s.f.read_bytes() == OLD


def test_a_rollback_fails_without_a_conflict_and_can_be_repeated(home: Home, log_directory: str) -> None:
    (top := Path(home.here, "top")).mkdir()
    for name in ("written", "replaced", "moved"):
        (top / name).write_text(name)
    s, before = Scene(home, log_directory), picture(bytes(top))
    s.write(b"job", 0, name="top/written")
    os.rename(f"{s.job}/top/moved", f"{s.job}/top/replaced")
    os.mkdir(f"{s.job}/top/new")
    s.kill()
    for count in itertools.count():
        try:
            with spare_descriptors(count, os.getpid()):
                assert undo(log_directory, 1).conflicts == []
            break
        except OSError as e:
            assert e.errno == errno.EMFILE
    assert count and picture(bytes(top)) == before


@pytest.mark.parametrize("search", ["another name", "a guard's input", "a guard's output"])
def test_a_search_fails(tmp_path: Path, search: str) -> None:
    (path := tmp_path / "f").write_text("data")
    key = path.stat().st_dev, path.stat().st_ino
    find = {
        "another name": lambda: files.find_name(key, b"/gone", bytes(tmp_path)),
        "a guard's input": lambda: as_user._is_readable(key, bytes(path)),
        "a guard's output": lambda: send_results._output(str(path), 0),
    }[search]
    with pytest.raises(OSError, match=os.strerror(errno.EMFILE)), spare_descriptors(0, os.getpid()):
        find()
