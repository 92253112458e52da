"""Files that root cannot reach, as on NFS with root_squash, are taken neither for deleted nor for outside of a sandbox."""

import os
import tempfile
from pathlib import Path

import pytest

from mig.cell.restore import file_offsets
from mig.kernel import syscalls
from tests.support.kernel.inspection import reasons_of
from tests.support.kernel.squashed import PRIVATE_GROUP, private_mounts, squashed

USER = "os.setgroups([]); os.setgid(1000); os.setuid(1000); libc.prctl(4, 1)\n"
OWNER = 1000, 1000, ()


@pytest.fixture(scope="module")
def file():
    with tempfile.TemporaryDirectory() as top:
        os.chmod(top, 0o755)
        (path := Path(top, "home/file")).parent.mkdir(0o700)
        path.touch()
        os.chown(path.parent, 1000, PRIVATE_GROUP)
        with private_mounts(), squashed(Path(top), strict=True):
            yield str(path)


@pytest.mark.parametrize(
    ("code", "why"),
    [
        (USER, ""),
        ("os.fork() or time.sleep(600)\n" + USER, "one ordinary user"),
        (USER + "assert not libc.unshare(0x10000000)\n", "in a sandbox"),
        ("assert not libc.unshare(0x20000)\n" + USER, "in a sandbox"),
    ],
)
def test_a_job_for_which_no_user_can_stand_in_is_refused(file, code, why):
    reasons = reasons_of(f"{code}f = open({file!r})", cwd="/")
    assert [file in r and "root_squash" in r and why in r for r in reasons] == [True] * bool(why), reasons


def test_a_shared_output_file_keeps_its_name(file):
    with syscalls.with_file_ids(OWNER):
        fd = os.open(file, os.O_RDONLY)
    with open(fd):
        assert file_offsets._path(fd, OWNER) == file
        with pytest.raises(PermissionError):
            file_offsets._path(fd, None)
