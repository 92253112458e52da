"""A guest that comes home takes over its locks, and learns if one may not have stayed exclusive."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from mig.cell.restore.home_locks import HomeLocks, LockTransfer
from mig.criu.images import FL_FLOCK, FL_OFD
from mig.homefs.locks import handover
from mig.kernel import lock_watch
from mig.kernel.filelocks import F_WRLCK, LAST

Prepare = Callable[[int, int], HomeLocks]


@pytest.fixture
def prepare(tmp_path: Path) -> Iterator[Prepare]:
    """This process is the file server, the keeper and the guest."""
    locks, new = HomeLocks(), list[int]()

    def lock(flag: int, files: int) -> HomeLocks:
        for n in range(files):
            new.append(os.open(tmp_path / str(n), os.O_RDWR | os.O_CREAT))
            handover.take(old := os.open(tmp_path / str(n), os.O_RDWR), F_WRLCK, 0, LAST, flock=flag == FL_FLOCK)
            locks._transfers.append(LockTransfer(old, (F_WRLCK, 0, LAST), flag, (os.getpid(), new[-1])))
        return locks

    yield lock
    locks.close()
    for fd in new:
        os.close(fd)


def test_a_handover_that_cannot_be_watched_causes_a_warning(prepare: Prepare, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_watch, "_EVENT", "filelock/missing")
    (locks := prepare(FL_OFD, 1)).take([os.getpid()])
    assert "cannot check that its write lock" in locks.warning and not locks.lost


def test_hundreds_of_locks_cause_none(prepare: Prepare) -> None:
    (locks := prepare(FL_OFD, 200)).take([os.getpid()])
    assert not locks.warning and not locks.lost
