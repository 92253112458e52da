"""The duplicates that hide a move from a file's watchers prolong no lock."""

import fcntl
import os

import pytest

from mig.homefs.handles import OpenFile
from mig.homefs.special.kept_writers import KeptWriters
from mig.kernel import filelocks


@pytest.mark.parametrize("source", ["home", "mount"])
@pytest.mark.parametrize("is_aborted", [False, True])
def test_a_lock_ends_with_the_close_of_its_file(tmp_path, source, is_aborted):
    kept, fd = KeptWriters(pytest.fail), os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    st = os.fstat(fd)
    if not is_aborted:
        fcntl.flock(fd, fcntl.LOCK_EX)
    if source == "home":
        kept.from_home([os.getpid()], but=())
    else:
        kept.from_mount([OpenFile(fd, 2, os.O_RDWR, 1, (st.st_dev, st.st_ino))])
    kept.abort_move() if is_aborted else kept.commit_move([])
    fcntl.flock(fd, fcntl.LOCK_EX)
    os.close(fd)
    with open(tmp_path / "file") as other:
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)  # raises if a duplicate has the lock
        assert "FLOCK" in filelocks.held("self", other.fileno())
    kept.release_all()
