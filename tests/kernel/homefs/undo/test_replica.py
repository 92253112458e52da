"""After a crash of home, the job's user rolls its files back from the replica of the undo log, without root and without the log."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs.guest import Guest
from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.from_replica import complete_marks
from tests.support.kernel.homefs_host import REPO, Home, Snippet, stop
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_picture import picture
from tests.support.waiting import until

__all__ = ["log_directory"]

AS_USER = "os.setgroups([]); os.setresgid(1000, 1000, 1000); os.setresuid(1000, 1000, 1000); libc.prctl(4, 1, 0, 0, 0)\n"
ROLL_BACK = f"""
import json, os, sys
from mig.homefs.undo.rollback.from_replica import roll_back
from mig.kernel import libc
{AS_USER}
print(json.dumps(roll_back(sys.argv[1], int(sys.argv[2])).conflicts))
"""
REMOTE = "from mig.homefs.undo.writer import log; log.REMOTE = range(1 << 64)"
"""A change with which the server treats every file system as it treats NFS."""
BEFORE = """
    os.makedirs("sub/deep"); os.mkdir("empty"); os.symlink("old", "soft")
    for name in ("old", "log", "sub/other", "sub/deep/third"):
        with open(name, "wb") as f: f.write(name.encode() * 30000)
"""
CHANGES = """
    with open("old", "r+b") as f: f.write(b"y"); f.seek(20000); f.write(b"x" * 50000)
    with open("log", "ab") as f: f.write(b"more")
    os.mkdir("made"); open("made/new", "w").write("new"); os.rename("made/new", "sub/other"); os.chmod("old", 0o600)
    os.unlink("soft"); os.rmdir("empty"); os.unlink("sub/deep/third"); os.rename("sub", "moved")
"""


class Job:
    """A guest of user 1000 in the directory ``tree``, whose undo log is replicated."""

    def __init__(self, change: str, log_directory: str) -> None:
        self.home, self.log_directory = Home(change=change), log_directory
        self.tree, self.replica = Path(self.home.here, "tree"), Path(self.home.here, "saved/run")
        for directory in (self.tree, self.replica.parent, self.replica):
            directory.mkdir(0o700)
            os.chown(directory, 1000, 1000)
        (self.replica.parent / "owner").write_text("run")
        self.home.run(f'{AS_USER}os.chdir("tree")\n{textwrap.dedent(BEFORE)}')
        self.home.ask("guest", guest=Guest(uid=1000, gid=1000, uids=frozenset({1000}), gids=frozenset({1000})).to_map())
        self.host = self.home.host()

    def mark(self, number: int) -> object:
        """Set a mark, and return a picture of the files."""
        if not complete_marks(str(self.replica)) and number == 1:
            assert self.home.ask("replicate", directory=str(self.replica), uid=1000) == {"op": "replicating"}
        assert self.home.ask("mark", number=number, directory=self.log_directory) == {"op": "marked"}
        return picture(str(self.tree))

    def start(self, code: str) -> Snippet:
        return self.host.start(f'{AS_USER}os.chdir("tree")\n{textwrap.dedent(code)}')

    def crash(self) -> None:
        self.home.proc.kill()
        self.home.proc.wait()

    def roll_back(self, mark: int) -> list[str]:
        done = subprocess.run([sys.executable, "-c", ROLL_BACK, self.replica, str(mark)], cwd=REPO, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return list(json.loads(done.stdout))

    def lease_began(self, mark: int) -> int:
        return int(r.SETTLED.unpack_from((self.replica / f"{mark}/seen").read_bytes(), r.SETTLED_AT)[0])


@pytest.fixture
def job(request: pytest.FixtureRequest, log_directory: str) -> Iterator[Job]:
    made = Job(getattr(request, "param", ""), log_directory)
    try:
        yield made
    finally:
        made.home.end()


both_kinds = pytest.mark.parametrize("job", ["", REMOTE], ids=["local", "remote"], indirect=True)
pytestmark = pytest.mark.thorough


@both_kinds
def test_a_crash_in_the_middle_of_changes_is_rolled_back(job: Job) -> None:
    before = job.mark(1)
    job.start(CHANGES).end()
    job.mark(2)
    busy = job.start("""
        for n in range(10**9):
            with open("log", "ab") as f: f.write(b"line" * 99)
            with open("state.new", "w") as f: f.write(str(n))
            os.rename("state.new", "old")
            if n == 20: say("busy")
    """)
    assert busy.line() == "busy"
    job.crash()
    stop(busy)
    assert {f.lstat().st_uid for f in job.replica.rglob("*")} == {1000}
    for _ in range(2):  # the process that rolls back may be killed before it has removed the replica
        assert job.roll_back(1) == [] and picture(str(job.tree)) == before


@both_kinds
def test_what_another_job_has_appended_is_not_destroyed(job: Job) -> None:
    job.mark(1)
    guest = job.start('f = open("log", "ab", 0); f.write(b"ours"); say("written"); input(); f.write(b"ours"); say("written"); input()')
    assert guest.line() == "written"
    for is_over in (False, True):
        began = job.lease_began(1)
        until(lambda began=began: job.lease_began(1) > began + r.BUSY_NS // 2, "a later lease")
        if not is_over:
            with open(job.tree / "log", "ab") as f:
                f.write(b"theirs")
            guest.go_on()
            assert guest.line() == "written"
    job.crash()
    stop(guest)
    assert job.roll_back(1) == [f"{job.tree}/log: somebody else has changed it"]
    assert (job.tree / "log").read_bytes().endswith(b"ourstheirsours")


@pytest.mark.long
@both_kinds
def test_a_file_that_another_changed_after_the_job_is_not_rolled_back(job: Job) -> None:
    job.mark(1)
    job.start('open("log", "ab").write(b"ours")').end()
    began = job.lease_began(1)
    until(lambda: job.lease_began(1) > began, "a later lease")
    with open(job.tree / "log", "ab") as f:
        f.write(b"theirs")
    changed = (job.tree / "log").stat().st_ctime_ns
    until(lambda: job.lease_began(1) > changed + r.BUSY_NS + r.COARSE_NS, "a lease long after that")
    job.crash()
    assert job.roll_back(1) == [f"{job.tree}/log: somebody else has changed it"]


def test_a_damaged_replica_changes_nothing(job: Job) -> None:
    job.mark(1)
    job.start(CHANGES).end()
    after = job.mark(2)
    job.crash()
    shutil.copytree(job.replica, intact := job.replica.with_name("intact"), symlinks=True)
    for name, at in (("1/log", 200), ("1/data", 9)):
        (job.replica / name).write_bytes((data := (intact / name).read_bytes())[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        assert "damaged" in job.roll_back(1)[0] and picture(str(job.tree)) == after
        (job.replica / name).write_bytes(data)
    shutil.rmtree(job.replica / "2")
    assert "damaged" in job.roll_back(1)[0] and picture(str(job.tree)) == after


def test_the_replica_gets_nothing_that_its_user_may_not_read(job: Job) -> None:
    (secret := job.tree / "secret").write_text("the password")
    secret.chmod(0o622)
    assert job.home.ask("replicate", directory=str(job.replica), uid=1001)["op"] != "replicating"
    job.mark(1)
    job.start('open("secret", "r+b", opener=lambda name, _: os.open(name, os.O_WRONLY)).write(b"x" * 12)').end()
    assert complete_marks(str(job.replica)) == [] and not any(b"password" in f.read_bytes() for f in job.replica.glob("*/*"))
    job.mark(2)
    assert complete_marks(str(job.replica)) == [2]


def test_a_job_that_another_node_has_taken_over_changes_nothing(job: Job) -> None:
    before = job.mark(1)
    (job.replica.parent / "owner").write_text("another")
    job.start('assert fails(os.unlink, "old") == fails(os.truncate, "log", 0) == fails(os.mkdir, "new") == "EIO"').end()
    assert job.home.ask("undo", to=1)["conflicts"] == ["another run has taken the job over"] and picture(str(job.tree)) == before


@both_kinds
def test_the_jobs_last_chmod_is_not_taken_for_anothers(job: Job) -> None:
    before = job.mark(1)
    job.start('open("log", "ab", 0).write(b"more"); os.chmod("old", 0o600)').end()
    job.crash()
    assert job.roll_back(1) == [] and picture(str(job.tree)) == before
