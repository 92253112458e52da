"""A guest that comes home takes over its locks, and learns if one may not have stayed exclusive."""

from __future__ import annotations

import fcntl
import logging
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from mig.cell.restore import home_locks
from mig.cell.restore.home_locks import HomeLocks, LockTransfer
from mig.criu.images import FL_FLOCK, FL_OFD
from mig.homefs.locks import handover
from mig.kernel import cgroup, filelocks, lock_watch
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


def test_the_list_of_locks_is_not_read_for_each_flock(prepare: Prepare) -> None:
    """The code that takes 150 flocks needs more than a page."""
    locks, group = prepare(FL_FLOCK, 150), cgroup.Cgroup(cgroup.root() / f"mig-test-flocks-{os.getpid()}")
    fds, command = [p.taker[1] for p in locks._transfers], [sys.executable, "-uSc", "import sys; print(); sys.stdin.read()"]
    group.create()
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=fds) as guest:
            assert guest.stdout is not None and guest.stdout.readline()
            locks._transfers = [LockTransfer(p.fd, p.lock, p.flag, (guest.pid, p.taker[1])) for p in locks._transfers]
            group.add(guest.pid)
            group.freeze()
            try:
                with mock.patch.object(filelocks, "shown", wraps=filelocks.shown) as reads:
                    locks.take([guest.pid])
                    locks.take_inside([guest.pid])
            finally:
                group.thaw()
            assert all(f"WRITE {guest.pid} " in Path(f"/proc/self/fdinfo/{fd}").read_text() for fd in fds)
    finally:
        group.remove()
    assert (guest.returncode, locks.lost, reads.call_count) == (0, [], 2)


def test_a_flock_that_another_had_for_a_moment_is_reported(prepare: Prepare, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    locks = prepare(FL_FLOCK, 1)
    fcntl.flock(locks._transfers[0].fd, fcntl.LOCK_UN)
    caplog.set_level(logging.WARNING)
    with open(tmp_path / "0") as other, mock.patch.object(home_locks.log, "filters", [lambda _: other.close()]):  # once it is noticed
        fcntl.flock(other, fcntl.LOCK_EX)
        locks.take([os.getpid()])
    assert "FLOCK" in filelocks.held("self", locks._transfers[0].taker[1])
    assert len(locks.lost) == 1
