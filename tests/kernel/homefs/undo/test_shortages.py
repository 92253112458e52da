"""A file that cannot be opened for lack of descriptors does not count as missing."""

from __future__ import annotations

import contextlib
import errno
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.guard import send_results
from mig.guard.files import as_user
from mig.homefs.undo import files
from tests.support.kernel.homefs_host import Home, home
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_scene import OLD, Scene

__all__ = ["home", "log_directory"]


@contextlib.contextmanager
def descriptor_limit(soft: int, pid: int = 0) -> Iterator[None]:
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, limits[1]))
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
    free = min(set(range(1000)) - set(map(int, os.listdir(f"/proc/{home.pid}/fd"))))
    with descriptor_limit(free, home.pid), contextlib.suppress(OSError):
        path.unlink() if change == "unlink" else path.with_name("new").rename(path)
    assert s.undo() == [] and s.f.read_bytes() == OLD


@pytest.mark.parametrize("search", ["another name", "a guard's input", "a guard's output"])
def test_a_search_fails(tmp_path: Path, search: str) -> None:
    (path := tmp_path / "f").write_text("data")
    key = path.stat().st_dev, path.stat().st_ino
    find = {
        "another name": lambda: files.find_name(key, b"/gone", bytes(tmp_path)),
        "a guard's input": lambda: as_user._is_readable(key, bytes(path)),
        "a guard's output": lambda: send_results._output(str(path), 0),
    }[search]
    with pytest.raises(OSError, match=os.strerror(errno.EMFILE)), descriptor_limit(0):
        find()
