"""Power fails while the undo log is ahead of the disk that has the guest's files."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback import progress
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.restore import undo
from mig.kernel import syscalls
from tests.support.kernel.homefs_host import Home, served
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_picture import picture
from tests.support.kernel.weak_disk import mount, own_ext4
from tests.support.waiting import until

__all__ = ["log_directory"]


class Scene:
    """A guest with a mark.  It works in ``top``, on the ext4 of ``image``; ``../../other`` is on a disk that loses nothing."""

    def __init__(self, home: Home, image: Path, log: str) -> None:
        self.home, self.image, self.log = home, image, log
        self.top, self.other = Path(home.here, "disk/top"), Path(home.here, "other")
        (self.top / "dir").mkdir(parents=True)
        (self.top / "dir/result").write_text("old result")
        (self.top / "file").write_text("old contents")
        self.other.mkdir()
        self.before = picture(str(self.top)), picture(str(self.other))
        self.mark(1)
        self.host = home.host()

    def mark(self, number: int) -> None:
        assert self.home.ask("mark", number=number, directory=self.log) == {"op": "marked"}

    def run(self, code: str) -> None:
        self.host.run(f"os.chdir('disk/top'); {code}")

    def flush_for_the_last_time(self) -> None:
        fd = os.open(self.top, os.O_RDONLY)
        syscalls.syncfs(fd)
        os.close(fd)
        shutil.copy(self.image, f"{self.image}-left")

    def remove(self, name: str) -> None:
        """The guest removes it, and its inode numbers become free."""
        free = os.statvfs(self.top).f_ffree + 1 + len(list((self.top / name).glob("*")))
        self.run(f"subprocess.run(['rm', '-r', {name!r}], check=True)")
        until(lambda: os.statvfs(self.top).f_ffree == free, "the file server has closed it")

    def power_fails(self, *, loses_result: bool = False, has_handles: bool = True) -> None:
        """``loses_result``: the log lacks the record that follows its last change."""
        self.home.proc.kill()
        self.home.proc.wait()
        for log in Path(self.log).glob("*/log") if loses_result or not has_handles else ():
            records = [record for record, _ in r.whole(log.read_bytes())]
            assert not loses_result or isinstance(records.pop(), r.New | r.Failed)
            records = [x._replace(handle=x.handle * has_handles) if isinstance(x, r.Found | r.New) else x for x in records]
            log.write_bytes(log.read_bytes()[: r.BEGINNING.size] + b"".join(map(r.pack, records)))
            for tail in log.parent.glob("tail-*"):
                tail.unlink()
            with log.with_name("seen").open("r+b") as seen:
                seen.seek(r.SETTLED_AT)
                seen.write(r.SETTLED.pack(0, 0))
        subprocess.run(["umount", "--lazy", self.top.parent], check=True)
        mount(f"{self.image}-left", str(self.top.parent))

    def is_rolled_back(self) -> None:
        assert (repair(self.log, 1, time.time_ns()) or undo(self.log, 1).conflicts) == []
        assert (picture(str(self.top)), picture(str(self.other))) == self.before


@pytest.fixture
def s(tmp_path: Path, log_directory: str) -> Iterator[Scene]:
    with own_ext4(image := tmp_path / "image", tmp_path / "disk"), served(here=str(tmp_path)) as home:
        yield Scene(home, image, log_directory)


@pytest.mark.parametrize("loses_result", [False, True])
@pytest.mark.parametrize("make", ["mkdir", "mknod"])
@pytest.mark.parametrize("name", ["dir", "file"])
def test_a_name_that_was_made_again_with_the_same_inode_number(s: Scene, name: str, make: str, loses_result: bool) -> None:
    inode = (s.top / name).stat().st_ino
    s.flush_for_the_last_time()
    s.remove(name)
    s.run(f"os.{make}({name!r})")
    assert (s.top / name).stat().st_ino == inode
    s.power_fails(loses_result=loses_result)
    s.is_rolled_back()


@pytest.mark.parametrize(("name", "make"), [("dir", "mknod"), ("file", "mknod"), ("dir", "mkdir")])
def test_without_handles_it_is_rolled_back_or_left_alone(s: Scene, name: str, make: str) -> None:
    s.flush_for_the_last_time()
    s.remove(name)
    s.run(f"os.{make}({name!r})")
    s.power_fails(has_handles=False)
    if make == "mkdir":  # its entry may be another process's
        assert "dir/result" in "".join(repair(s.log, 1, time.time_ns()) or undo(s.log, 1).conflicts)
        assert picture(str(s.top)) == s.before[0]
    else:
        s.is_rolled_back()


def test_the_guests_own_file_is_not_taken_for_its_last_mkdir(s: Scene) -> None:
    s.run("os.mknod('new')")
    s.flush_for_the_last_time()
    s.run("os.unlink('new'); os.mkdir('new')")
    s.power_fails(loses_result=True)
    s.is_rolled_back()


def test_a_hard_link_is_not_taken_for_the_last_new_file(s: Scene) -> None:
    s.run("os.link('file', 'link')")
    s.flush_for_the_last_time()
    s.run("os.rename('link', 'renamed'); os.mknod('link')")
    s.power_fails(loses_result=True)
    s.is_rolled_back()


def test_old_contents_of_a_file_that_never_was_do_not_go_into_the_one_with_its_inode_number(s: Scene) -> None:
    inode = (s.top / "file").stat().st_ino
    s.flush_for_the_last_time()
    s.remove("file")
    s.run("open('new', 'w').write('of another file')")
    assert (s.top / "new").stat().st_ino == inode
    s.mark(2)
    s.run("open('new', 'r+').write('overwritten')")
    s.power_fails()
    s.is_rolled_back()


def test_another_disk_has_later_changes(s: Scene) -> None:
    s.run("os.mkdir('first')")
    s.flush_for_the_last_time()
    s.run("os.rename('file', 'first/file'); os.mkdir('../../other/later')")
    s.power_fails()
    s.is_rolled_back()


def test_the_last_change_is_a_rename_from_another_disk(s: Scene) -> None:
    s.flush_for_the_last_time()
    s.run("os.mkdir('a'); os.mkdir('../../other/b'); assert fails(os.rename, '../../other/b', 'b') == 'EXDEV'")
    s.power_fails(loses_result=True)
    s.is_rolled_back()


def test_a_second_failure_that_loses_the_record_of_a_restored_directory_is_refused(s: Scene) -> None:
    s.run("os.mkdir('made'); os.mknod('first'); os.mknod('second')")
    s.flush_for_the_last_time()
    s.run("os.rmdir('made')")
    s.power_fails()
    progress.Progress(s.log, 1).close()
    (s.top / "restored").mkdir()  # as if the rollback had undone the rmdir
    (s.top / "restored").rename(s.top / "made")
    (s.top / "second").unlink()
    assert "power has failed again" in "".join(repair(s.log, 1, time.time_ns()))
