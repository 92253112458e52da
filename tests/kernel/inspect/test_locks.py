"""Which locks speak against a move."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.kernel.inspection import reasons_of


@pytest.mark.parametrize(("kind", "mode"), [("F_WRLCK", "O_RDWR"), ("F_RDLCK", "O_RDONLY")])
def test_a_lease_is_told_before_anything_is_touched(tmp_path: Path, kind: str, mode: str) -> None:
    file = tmp_path / "file"
    file.touch()
    (reason,) = reasons_of(f"fd = os.open({str(file)!r}, os.{mode}); fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.{kind})")
    assert "has a lease on" in reason and str(file) in reason and "F_UNLCK" in reason


def test_other_locks_go_along(tmp_path: Path) -> None:
    code = f"f = open({str(tmp_path / 'file')!r}, 'w'); fcntl.flock(f, fcntl.LOCK_EX); fcntl.lockf(f, fcntl.LOCK_EX)"
    assert reasons_of(code) == []


def test_a_locked_directory_is_told(tmp_path: Path) -> None:
    (reason,) = reasons_of(f"fd = os.open({str(tmp_path)!r}, os.O_RDONLY); fcntl.flock(fd, fcntl.LOCK_SH)")
    assert "has locked the directory" in reason and str(tmp_path) in reason
