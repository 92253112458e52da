"""Others may change the metadata of a job's files.  The undo keeps that change or reports it, and still sees their writes."""

from __future__ import annotations

import mmap
import os
import subprocess
import time
from pathlib import Path

import pytest

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.restore import undo
from tests.support.kernel.homefs_host import Home, home
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_scene import OLD, Scene

__all__ = ["home", "log_directory"]

CHANGES = {
    "chmod": lambda f: f.chmod(0o600),
    "same mode": lambda f: f.chmod(f.stat().st_mode),
    "chgrp": lambda f: os.chown(f, -1, 1000),
    "xattr": lambda f: os.setxattr(f, "user.tag", b"red"),
    "backup": lambda f: (os.link(f, f"{f}~"), os.unlink(f"{f}~")),
    "touch": lambda f: subprocess.run(["touch", f], check=True),
}


def attributes(f: Path) -> tuple[object, ...]:
    return f.stat().st_mode, f.stat().st_gid, os.listxattr(f)


def next_tick() -> None:
    time.sleep(r.COARSE_NS / 1e9)


@pytest.mark.parametrize("then", ["nothing", "a write", "a mark and a write"])
def test_an_output_keeps_what_others_have_set(home: Home, log_directory: str, then: str) -> None:
    s = Scene(home, log_directory)
    files = [s.f.with_name(name) for name in CHANGES]
    for f in files:
        f.write_bytes(OLD)
        s.write(b"job", name=f.name)
    next_tick()
    for f in files:
        CHANGES[f.name](f)
    wanted = [(OLD, attributes(f)) for f in files]
    if "mark" in then:
        s.mark(2)
    for f in files if "write" in then else ():
        s.write(b"job", name=f.name)
    undone = home.ask("undo", to=1)
    assert undone["conflicts"] == [] and "warnings" not in undone
    assert [(f.read_bytes(), attributes(f)) for f in files] == wanted


def test_what_cannot_stay_is_reported(home: Home, log_directory: str) -> None:
    """The job creates these files anew, must write to ``f`` again, and repeats its own chmod."""
    s = Scene(home, log_directory)
    (both := s.f.with_name("both")).touch(0o644)
    for name in (*CHANGES, "f", "both"):
        s.write(OLD, name=name)
    next_tick()
    for name, change in CHANGES.items():
        change(s.f.with_name(name))
    s.f.chmod(0o400)
    os.chown(both, -1, 1000)
    os.chmod(f"{s.job}/both", 0o755)
    undone = home.ask("undo", to=1)
    assert undone["conflicts"] == []
    named = {name for name in (*CHANGES, "f", "both") if f"{home.here}/{name};" in "".join(undone["warnings"]).replace(",", ";")}
    assert named == {"chmod", "chgrp", "xattr", "f", "both"}
    assert [f.stat().st_mode & 0o777 for f in (s.f, both)] == [0o600, 0o644]


@pytest.mark.parametrize("keeps_mtime", [False, True])
def test_a_chmod_hides_no_write_to_another_part_of_a_database(home: Home, log_directory: str, keeps_mtime: bool) -> None:
    s = Scene(home, log_directory)
    s.write(b"job", 0)
    st = s.f.stat()
    next_tick()
    with s.f.open("r+b") as f:
        os.pwrite(f.fileno(), b"other", 40_000)
    if keeps_mtime:
        os.utime(s.f, ns=(st.st_atime_ns, st.st_mtime_ns))
    s.f.chmod(0o600)
    s.refuses()


@pytest.mark.parametrize("writes_again", [False, True])
def test_a_database_may_be_touched(home: Home, log_directory: str, writes_again: bool) -> None:
    s = Scene(home, log_directory)
    s.write(b"job", 0)
    next_tick()
    CHANGES["touch"](s.f)
    os.utime(s.f)
    if writes_again:
        s.write(b"job", 9)
    undone = home.ask("undo", to=1)
    assert undone["conflicts"] == [] and "warnings" not in undone and s.f.read_bytes() == OLD


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["write", "truncate", "mapping", "earlier descriptor", "after a mark", "unwatched"])
def test_a_touch_hides_no_write_to_another_part_of_a_database(home: Home, log_directory: str, how: str) -> None:
    s = Scene(home, log_directory)
    fd = os.open(s.f, os.O_RDWR) if how == "earlier descriptor" else None
    s.write(b"job", 0)
    if how == "after a mark":
        s.mark(2)
    elif how == "unwatched":
        s.kill()
    next_tick()
    if how == "truncate":  # without an open
        os.truncate(s.f, 20_000)
        os.truncate(s.f, len(OLD))
    elif how in ("mapping", "earlier descriptor"):
        with open(fd or s.f, "r+b") as f, mmap.mmap(f.fileno(), 0) as m:
            m[40_000:40_005] = b"other"
    else:
        with open(os.open(s.f, os.O_WRONLY | os.O_CREAT | os.O_NOCTTY | os.O_NONBLOCK), "wb") as like_touch:
            os.pwrite(like_touch.fileno(), b"other", 40_000)
    CHANGES["touch"](s.f)
    if how == "after a mark":
        s.write(b"job", 0)
    assert (undo(log_directory, 1).conflicts if how == "unwatched" else s.undo()) == [f"{s.f}: somebody else has changed it"]


def test_a_directory_keeps_its_new_mode_unless_the_job_could_not_repeat_its_work(home: Home, log_directory: str) -> None:
    s = Scene(home, log_directory)
    for name in ("private", "protected"):
        s.f.with_name(name).mkdir(0o755)
        s.write(b"job", name=f"{name}/a")
    s.f.with_name("private").chmod(0o700)
    s.f.with_name("protected").chmod(0o555)
    s.mark(2)
    s.write(b"job", name="private/b")
    (warning,) = home.ask("undo", to=1)["warnings"]
    assert "protected; it had mode 0555" in warning
    assert [s.f.with_name(name).stat().st_mode & 0o777 for name in ("private", "protected")] == [0o700, 0o755]


@pytest.mark.parametrize("is_watched", [True, False])
def test_a_chmod_of_a_database_is_a_doubt_if_nobody_has_watched_for_writers(home: Home, log_directory: str, is_watched: bool) -> None:
    s = Scene(home, log_directory)
    s.write(b"job", 0)
    if not is_watched:
        s.kill()
    next_tick()
    s.f.chmod(0o600)
    warnings = home.ask("undo", to=1).get("warnings", []) if is_watched else undo(log_directory, 1).doubts
    assert [str(s.f) in warning for warning in warnings] == [True] * (not is_watched)
    assert s.f.read_bytes() == OLD and s.f.stat().st_mode == 0o100600


@pytest.mark.parametrize("marks", [1, 2])
def test_a_recursive_chmod_before_a_power_failure(home: Home, log_directory: str, marks: int) -> None:
    s = Scene(home, log_directory)
    (sub := s.f.with_name("sub")).mkdir(0o755)
    s.write(b"job", name="sub/new")
    s.write(b"job")
    next_tick()
    for f in (sub, s.f):
        f.chmod(0o700)
    if marks == 2:
        s.mark(2)
        s.write(b"job", name="sub/newer")
        s.write(b"job")
    assert s.undo(power=True) == [] and s.f.read_bytes() == OLD and not os.listdir(sub)
    assert {f.stat().st_mode & 0o777 for f in (sub, s.f)} == {0o700}


@pytest.mark.parametrize("is_written", [False, True])
def test_the_checksum_decides_on_a_change_after_a_power_failure(home: Home, log_directory: str, is_written: bool) -> None:
    s = Scene(home, log_directory)
    s.write(b"job")
    s.mark(2)
    s.kill()
    failed, st = time.time_ns(), s.f.stat()
    next_tick()
    if is_written:
        s.f.write_bytes(OLD + b"foe")
        os.utime(s.f, ns=(st.st_atime_ns, st.st_mtime_ns))
    s.f.chmod(0o600)
    assert repair(log_directory, 1, failed) == [] and len(undo(log_directory, 1).conflicts) == is_written
    assert s.f.read_bytes() == OLD + b"foe" * is_written
