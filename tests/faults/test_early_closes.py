"""A watcher at home that gets ``IN_CLOSE_WRITE`` for a half-written file causes a warning."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.script_job import Script
from tests.support.lab.helpers import GUESTS, Servant, servant
from tests.support.lab.hot_folder import WATCHER
from tests.support.waiting import first

MAPPED = """
libc, V, L = ctypes.CDLL(None), ctypes.c_void_p, ctypes.c_long
libc.mmap.argtypes = [V, L, L, L, L, L]
os.ftruncate(fd, 4096); libc.mmap(None, 4096, 3, mmap.MAP_SHARED, fd, 0); os.close(fd)
"""


@pytest.fixture
def watcher(lab: LabUnderTest) -> Iterator[Servant]:
    with servant(lab) as s:
        s.do(WATCHER)
        yield s


@pytest.fixture
def writer(lab: LabUnderTest, watcher: Servant) -> Iterator[Servant]:
    with servant(lab, cwd=watcher.ask("directory")) as s:
        s.do("import fcntl; fd = os.open('frame', os.O_RDWR | os.O_CREAT)")
        yield s


def expect_warning(lab: LabUnderTest, watcher: Servant, pid: int, occasion: str) -> None:
    lab.wait_for(lambda: "frame" in watcher.ask("completed()"), "the watcher is told")
    text = f"{occasion}, process {watcher.pid} (python3) at home may have been told that {watcher.ask('directory')}/frame is complete"
    lab.wait_for(lambda: text in str(lab.events(HOME, kind="error", pid=pid)), "the user is warned")


@pytest.mark.parametrize("is_away", [False, True])
def test_a_failed_move(lab: LabUnderTest, faults: Faults, watcher: Servant, writer: Servant, is_away: bool) -> None:
    if is_away:
        writer.move("n3")
    faults.set("n2", "at_barrier", "fail")
    assert lab.run(HOME, ["migrate", str(writer.pid), "n2"]).returncode
    expect_warning(lab, watcher, writer.pid, "after a failed move")


def test_a_file_that_is_only_mapped(lab: LabUnderTest, watcher: Servant, writer: Servant) -> None:
    writer.do(MAPPED)
    writer.move("n2")
    expect_warning(lab, watcher, writer.pid, "at a move")


@pytest.mark.parametrize("flag", first(0, [0, 0x10, 0x100]), ids=["inode", "mount", "file system"])
def test_a_watcher_that_uses_fanotify(lab: LabUnderTest, flag: int) -> None:
    with servant(lab, 0) as watcher:
        watcher.do("import ctypes, tempfile; libc, directory = ctypes.CDLL(None), tempfile.mkdtemp(dir='/var/tmp')")
        watcher.do("os.chmod(directory, 0o777)")
        on_close = "ctypes.c_uint64(0x8000008)"  # FAN_EVENT_ON_CHILD | FAN_CLOSE_WRITE
        assert watcher.ask(f"libc.fanotify_mark(libc.fanotify_init(0, 0), {1 | flag}, {on_close}, -100, directory.encode())") == 0
        with servant(lab, cwd=watcher.ask("directory")) as writer:
            writer.do(f"fd = os.open('frame', os.O_RDWR | os.O_CREAT){MAPPED}")
            writer.move("n2")
            text = f"process {watcher.pid} (python3) at home may have been told that {watcher.ask('directory')}/frame is complete"
            lab.wait_for(lambda: text in str(lab.events(HOME, kind="error", pid=writer.pid)), "the user is warned")


def test_a_file_that_is_unlocked_later(lab: LabUnderTest, watcher: Servant, writer: Servant) -> None:
    writer.do("fcntl.flock(fd, fcntl.LOCK_EX)")
    writer.move("n2")
    writer.do("fcntl.flock(fd, fcntl.LOCK_UN); os.close(os.dup(fd))")
    expect_warning(lab, watcher, writer.pid, "at a move")


def test_a_record_lock_causes_no_event(lab: LabUnderTest, watcher: Servant, writer: Servant) -> None:
    writer.do("fcntl.lockf(fd, fcntl.LOCK_EX)")
    writer.move("n2")
    lab.wait_for(lambda: not any(row["arriving"] for row in lab.guests("n2")))
    writer.do("fcntl.lockf(fd, fcntl.LOCK_UN); os.fsync(fd)")
    assert watcher.ask("completed()") == set()
    assert "IN_CLOSE_WRITE" not in str(lab.events(HOME, kind="error", pid=writer.pid))


def test_a_split(lab: LabUnderTest, watcher: Servant, writer: Servant) -> None:
    writer.do((GUESTS / "splittable.py").read_text())
    child = writer.ask("start()")
    writer.do("os.close(fd)")
    writer.move("n2")
    lab.wait_for(lambda: lab.run(HOME, ["migrate", str(child), "n3"]).returncode == 0, "the child is split off")
    expect_warning(lab, watcher, child, "at a move")


def test_a_restart(lab: LabUnderTest, watcher: Servant) -> None:
    text = f"exec 3>{watcher.ask('directory')}/frame; step one; echo half >&3; step two; touch result done"
    job = Script(lab, "early-close", text, "-N", "n2")
    job.at("one")
    job.save()
    job.go("one")
    job.at("two")
    job.kill_host()
    expect_warning(lab, watcher, job.pid, "at its restart")
    job.go("one", "two")
    job.result()
