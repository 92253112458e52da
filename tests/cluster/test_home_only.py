"""Named pipes and locks on directories reach other processes only at home: a guest that uses one comes home."""

from __future__ import annotations

import fcntl
import os
from typing import Any

import pytest

from tests.support.lab.helpers import servant, where


def test_a_guest_writes_into_a_named_pipe_of_home(lab: Any) -> None:
    job = "exec 3<> pipe; echo from the guest >&3"
    script = f"cd $(mktemp -d); mkfifo pipe; exec 4<> pipe; mosrun -q -N n2 bash -c '{job}' 4>&-; echo end >&4; head -1 <&4; rm -r $PWD"
    assert lab.run("n1", script, 1000).stdout == "from the guest\n"


@pytest.mark.thorough
def test_flock_on_a_directory_is_excluded_by_a_lock_at_home(lab: Any) -> None:
    script = "cd $(mktemp -d); flock -o . mosrun -q -N n2 flock -n . echo got in; echo $?; rm -r $PWD"
    assert lab.run("n1", script, 1000).stdout == "1\n"


@pytest.mark.thorough
def test_flock_is_excluded_also_in_a_process_that_has_just_synced_the_directory(lab: Any) -> None:
    job = 'import os; os.fsync(os.open(".", os.O_RDONLY)); os.execlp("flock", "flock", "-n", ".", "echo", "got in")'
    script = f"cd $(mktemp -d); flock -o . mosrun -q -N n2 python3 -c '{job}'; echo $?; rm -r $PWD"
    assert lab.run("n1", script, 1000).stdout == "1\n"


@pytest.mark.thorough
def test_a_guest_that_has_locked_a_directory_comes_home(lab: Any) -> None:
    with servant(lab) as s:
        s.do("import tempfile; path = tempfile.mkdtemp()")
        s.move("n2")
        s.do("d = os.open(path, os.O_RDONLY | os.O_DIRECTORY); fcntl.flock(d, fcntl.LOCK_EX)")
        lab.wait_for(lambda: where(lab, s.pid) == "n1", "it comes home")
        assert lab.run("n1", ["flock", "-n", s.ask("path"), "true"], 1000).returncode == 1
        said = lab.run("n1", ["migrate", "--dry-run", str(s.pid), "n2"], 1000)
        assert "has locked the directory" in said.stdout + said.stderr
        s.do("os.rmdir(path)")


@pytest.mark.parametrize(
    ("homes", "guests", "status"),
    [(fcntl.LOCK_EX, "LOCK_SH", os.EX_IOERR), pytest.param(fcntl.LOCK_SH, "LOCK_SH", 0, marks=pytest.mark.thorough)],
)
def test_a_short_lock_on_a_directory_that_home_has_locked_is_an_error(lab: Any, homes: int, guests: str, status: int) -> None:
    path = lab.run("n1", "mktemp -d", 1000, check=True).stdout.strip()
    job = f"import fcntl, os; fcntl.flock(os.open('.', os.O_RDONLY), fcntl.{guests})"
    holds = f"import fcntl, os, sys; fcntl.flock(os.open('.', os.O_RDONLY), {homes}); sys.exit(os.spawnvp(0, 'mosrun', sys.argv[1:]))"
    r = lab.run("n1", ["python3", "-Sc", holds, "mosrun", "-q", "-N", "n2", "python3", "-Sc", job], 1000, cwd=path)
    lab.run("n1", ["rmdir", path], check=True)
    assert r.returncode == status and (f"locked the directory {path}" in r.stderr) == bool(status), r.stderr


@pytest.mark.thorough
def test_so_is_one_on_a_directory_that_another_guest_may_have_locked(lab: Any) -> None:
    with servant(lab) as first, servant(lab) as second:
        first.do("import tempfile; path = tempfile.mkdtemp()")
        for s, to in ((first, "n2"), (second, "n3")):
            s.move(to)
            s.do(f"d = os.open({first.ask('path')!r}, os.O_RDONLY | os.O_DIRECTORY)")
        first.do("fcntl.flock(d, fcntl.LOCK_EX); os.close(d)")
        assert first.end() == os.EX_IOERR
        second.do("os.rmdir(os.readlink(f'/proc/self/fd/{d}'))")


@pytest.mark.thorough
def test_a_guest_that_keeps_taking_short_locks_on_a_directory_comes_home(lab: Any) -> None:
    with servant(lab) as s:
        s.do("import tempfile; path = tempfile.mkdtemp()")
        s.move("n2")

        def is_home() -> bool:
            s.do("d = os.open(path, os.O_RDONLY); fcntl.flock(d, fcntl.LOCK_EX); os.close(d)")
            return where(lab, s.pid) == "n1"

        lab.wait_for(is_home, "it comes home", timeout=30)
        s.do("os.rmdir(path)")
        assert s.end() == 0
