"""Power fails while the undo log is ahead of the files' disk, where an old file still has a name or inode number that the guest reused."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.restore import undo
from mig.kernel import syscalls
from tests.support.kernel.homefs_host import Home
from tests.support.kernel.squashed import private_mounts
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_picture import picture
from tests.support.kernel.weak_disk import mount
from tests.support.waiting import until

__all__ = ["log_directory"]


class Scene:
    """A guest with a mark, whose files are on an ext4 of their own."""

    def __init__(self, home: Home, image: Path, log: str) -> None:
        self.home, self.image, self.log, self.top = home, image, log, Path(home.here, "top")
        (self.top / "dir").mkdir(parents=True)
        (self.top / "dir/result").write_text("old result")
        (self.top / "file").write_text("old contents")
        self.before = picture(str(self.top))
        self.mark(1)
        self.host = home.host()

    def mark(self, number: int) -> None:
        assert self.home.ask("mark", number=number, directory=self.log) == {"op": "marked"}

    def run(self, code: str) -> None:
        self.host.run(f"os.chdir('top'); {code}")

    def flush_for_the_last_time(self) -> None:
        fd = os.open(self.top, os.O_RDONLY)
        syscalls.syncfs(fd)
        os.close(fd)
        shutil.copy(self.image, f"{self.image}-left")

    def remove(self, name: str) -> None:
        """The guest removes it, and its inode numbers become free."""
        path = self.top / name
        free = os.statvfs(self.top).f_ffree + 1 + len(list(path.glob("*")))
        self.run(f"subprocess.run(['rm', '-r', {name!r}], check=True)")
        until(lambda: os.statvfs(self.top).f_ffree == free, "the file server has closed it")

    def power_fails(self, *, loses_last_record: bool = False) -> None:
        self.home.proc.kill()
        self.home.proc.wait()
        if loses_last_record:
            log = Path(self.log, "1", "log")
            *_, (make, end), (new, _) = r.whole(log.read_bytes())
            assert (type(make), type(new)) == (r.Make, r.New)
            os.truncate(log, end)
            for tail in log.parent.glob("tail-*"):
                tail.unlink()
            with log.with_name("seen").open("r+b") as seen:
                seen.seek(r.SETTLED_AT)
                seen.write(r.SETTLED.pack(0, 0))
        subprocess.run(["umount", "--lazy", self.home.here], check=True)
        mount(f"{self.image}-left", self.home.here)

    def is_rolled_back(self) -> None:
        assert (repair(self.log, 1, time.time_ns()) or undo(self.log, 1).conflicts) == []
        assert picture(str(self.top)) == self.before


@pytest.fixture
def s(tmp_path: Path, log_directory: str) -> Iterator[Scene]:
    image, here = tmp_path / "image", tmp_path / "files"
    here.mkdir()
    image.touch()
    os.truncate(image, 16 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-b", "4096", image], check=True)
    with private_mounts():
        mount(str(image), str(here))
        with contextlib.ExitStack() as held:
            held.callback(subprocess.run, ["umount", here], check=True)
            held.callback((home := Home(here=str(here))).end)
            home.log = Path(shutil.copy(home.log, tmp_path))
            yield Scene(home, image, log_directory)


@pytest.mark.parametrize("loses_last_record", [False, True])
@pytest.mark.parametrize("make", ["os.mkdir(%r)", "os.mknod(%r)"])
@pytest.mark.parametrize("name", ["dir", "file"])
def test_a_name_that_was_made_again(s: Scene, name: str, make: str, loses_last_record: bool) -> None:
    inode = (s.top / name).stat().st_ino
    s.flush_for_the_last_time()
    s.remove(name)
    s.run(make % name)
    assert (s.top / name).stat().st_ino == inode
    s.power_fails(loses_last_record=loses_last_record)
    s.is_rolled_back()


def test_the_guests_own_file_is_not_taken_for_its_last_mkdir(s: Scene) -> None:
    s.run("os.mknod('new')")
    s.flush_for_the_last_time()
    s.run("os.unlink('new'); os.mkdir('new')")
    s.power_fails(loses_last_record=True)
    s.is_rolled_back()


def test_old_contents_of_a_file_that_never_was_do_not_go_into_the_one_with_its_inode(s: Scene) -> None:
    inode = (s.top / "file").stat().st_ino
    s.flush_for_the_last_time()
    s.remove("file")
    s.run("open('new', 'w').write('of another file')")
    assert (s.top / "new").stat().st_ino == inode
    s.mark(2)
    s.run("open('new', 'r+').write('overwritten')")
    s.power_fails()
    s.is_rolled_back()
