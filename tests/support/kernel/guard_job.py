"""A job whose files a test changes by hand, at home and on its guard."""

from __future__ import annotations

import os
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.checkpoints.disk import About, CheckpointDir
from mig.guard.files.store import Replica
from mig.homefs.access_log import AccessLog
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.homefs.undo.writer.generation import Generation
from tests.support.kernel.guard_trial import brought_home, copied
from tests.support.kernel.squashed import private_mounts

USER = 1000


class Job:
    """Of an ordinary user, with its files in ``here``, below the ``root`` of its home."""

    def __init__(self, top: Path) -> None:
        self.root, self.kept, self.tree = top / "root", top / "kept", top / "guard/tree"
        self.here, self.there = self.root / "work", self.tree / "work"
        self.here.mkdir(parents=True)
        os.chown(self.here, USER, USER)
        CheckpointDir(self.kept).open(About(1, 1, "", "job", USER, USER, [USER + 1]))

    def write(self, path: Path, data: bytes) -> None:
        path.write_bytes(data)
        os.chown(path, USER, USER)

    def take_over(self, *used: str) -> None:
        using = AccessLog()
        using.begin(str(self.kept / "used"))
        for path in (self.root, self.here, *(self.here / name for name in used)):
            with acting_as(User(USER, USER)):
                fd = os.open(path, os.O_PATH)
            using.note(fd)
            os.close(fd)
        using.close()
        Generation(str(self.kept / "undo"), 0).close()
        copied(Replica(self.tree.parent), str(self.kept), 0, str(self.root))
        Replica(self.tree.parent).lay_out(self.tree)

    def come_home(self, *, whole: bool = True) -> list[str]:
        return brought_home(Replica(self.tree.parent), self.tree, str(self.kept), str(self.root), apart=f"{self.here}/apart", whole=whole)


@pytest.fixture
def job() -> Iterator[Job]:
    with tempfile.TemporaryDirectory(prefix="mig-guard-") as top, private_mounts():
        os.chmod(top, 0o755)
        yield Job(Path(top))


def acl(uid: int) -> bytes:
    """Return an ACL with mode 744, by which ``uid`` may read."""
    entries = (1, 7, -1), (2, 4, uid), (4, 4, -1), (0x10, 4, -1), (0x20, 4, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *e) for e in entries)
