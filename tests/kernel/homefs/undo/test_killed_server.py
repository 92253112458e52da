"""A file server that is killed after it has created a file, and before it has logged which one."""

import subprocess
import sys

import pytest

from mig.homefs.undo.rollback import restore
from tests.support.kernel.homefs_host import REPO
from tests.support.kernel.undo_picture import picture

SERVER = r"""
import os, random, stat, sys, time
from mig.homefs import protocol as p
from mig.homefs.server import HomeServer
from mig.homefs.undo.writer.log import UndoLog
from mig.kernel import openers
from tests.support.kernel.undo_guest import RequestingGuest

top, log, kind = sys.argv[1:]
openers.block_signals()
guest = RequestingGuest(server := HomeServer(bytes(32), top), random.Random(0))
server.mark(0, log)
guest.mount.undo_layer.switch(on=True)
make, body, remove = {
    "file": (p.MKNOD, p.MKNOD_IN.pack(stat.S_IFREG | 0o644, 0, 0, 0), p.UNLINK),
    "directory": (p.MKDIR, p.MKDIR_IN.pack(0o755, 0), p.RMDIR),
}[kind]
guest.do(make, 1, body + b"first\0")
guest.do(remove, 1, b"first\0")
guest.forget_removed()
time.sleep(0.05)
UndoLog.note_created = lambda *_: os.kill(os.getpid(), 9)
guest.do(make, 1, body + b"second\0")
"""


@pytest.fixture
def top(tmp_path):
    (tmp_path / "log").mkdir()
    (tmp_path / "tree").mkdir()
    return tmp_path / "tree"


def kill_during_creation(top, kind):
    log = str(top.with_name("log"))
    assert subprocess.run([sys.executable, "-c", SERVER, top, log, kind], cwd=REPO).returncode == -9
    return log


@pytest.mark.parametrize("kind", ["file", "directory"])
def test_it_may_have_the_inode_number_of_a_deleted_one(top, kind):
    before = picture(str(top))
    log = kill_during_creation(top, kind)
    assert restore.undo(log, 0).conflicts == []
    assert picture(str(top)) == before


def test_what_another_has_written_to_it_stays(top):
    log = kill_during_creation(top, "file")
    (top / "draft").write_text("another's")
    (top / "draft").rename(top / "second")
    assert restore.undo(log, 0).conflicts == [f"{top}/second: somebody else has changed it"]
    assert (top / "second").read_text() == "another's"
