"""A guest whose reads and changes are logged for its checkpoints uses the relay's caches, and the logs stay complete."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.checkpoints.files import ACCESSES, accesses
from mig.homefs import access_log
from mig.homefs import protocol as p
from tests.support.kernel.home_changes import put
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.request_counts import ANSWERED
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Job(RelayedGuest):
    kept: Path

    def checkpoint(self, number: int) -> None:
        """Do what the keeper and the agent do to the mount for a checkpoint."""
        os.close(os.open(f"/proc/{self.host.pid}/root{self.host.root}", os.O_RDONLY))
        assert self.home.ask("mark", number=number, directory=str(self.kept / "undo")) == {"op": "marked"}
        self.home.ask("track files", number=number, directory=str(self.kept))

    def count(self, statement: str, opcode: int) -> int:
        """Execute ``statement`` ten times, and return how many such requests have reached home."""
        self.home.requests()
        self.do(f"for n in range(10): {statement}\nos.statvfs('.')")
        return self.home.requests()[opcode]


@pytest.fixture
def job(relay_build: str, tmp_path: Path) -> Iterator[Job]:
    with Job.served(tmp_path, writes_behind=True) as job:
        job.kept = tmp_path
        (tmp_path / "undo").mkdir()
        put(job.here / "d/it.h", "old")
        job.home.ask("track files")
        job.checkpoint(1)
        yield job


def test_a_cached_open_is_logged_after_each_checkpoint(job: Job) -> None:
    for number in (2, 3):
        until(lambda: job.count("read('d/it.h')", p.OPEN) == 0)
        job.checkpoint(number)
        assert not accesses.since(job.kept / ACCESSES, number).read
        assert job.ask("read('d/it.h')", barrier=False) == "old"
        assert [os.path.basename(e.path) for e in accesses.since(job.kept / ACCESSES, number).read] == [b"it.h"]


def test_a_guard_learns_of_cached_files_and_listed_directories(job: Job) -> None:
    put(job.here / "searched/other", "")
    job.home.ask("note use", file=(used := str(job.kept / "used")))
    until(lambda: job.count("read('d/it.h')", p.OPEN) == 0)
    until(lambda: job.count("read('searched/' + os.urandom(8).hex())", p.LOOKUP) < 3)
    assert {((st := (job.here / name).stat()).st_dev, st.st_ino) for name in ("d/it.h", "searched")} <= access_log.used(used)


def test_acknowledged_writes_are_undone_as_far_as_the_mark(job: Job) -> None:
    job.do("fd = os.open('d/it.h', os.O_WRONLY)")
    until(lambda: job.count("os.pwrite(fd, b'a', n)", p.WRITE | ANSWERED))
    job.do("os.pwrite(fd, b'last', 10)")
    job.checkpoint(2)
    until(lambda: job.count("os.pwrite(fd, b'bb', 2 * n)", p.WRITE | ANSWERED))
    job.do("os.write(new := os.open('d/new', os.O_WRONLY | os.O_CREAT), b'x'); os.utime(new, (1, 1)); os.close(new); os.statvfs('.')")
    assert job.home.ask("undo", to=2)["conflicts"] == []
    assert {f.name: f.read_text() for f in (job.here / "d").iterdir()} == {"it.h": "a" * 10 + "last"}


def test_the_first_lock_ends_all_delegations(job: Job) -> None:
    job.do("fd = os.open('d/it.h', os.O_RDWR)")
    until(lambda: job.count("os.pwrite(fd, b'a', n)", p.WRITE | ANSWERED))
    assert job.count("fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)", p.SETLK) == 10
    assert job.count("os.pwrite(fd, b'a', n)", p.WRITE) == 10
    assert job.count("os.close(os.dup(fd))", p.FLUSH) == 10
