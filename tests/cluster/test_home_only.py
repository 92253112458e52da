"""Named pipes and locks on directories reach other processes only at home: a guest that uses one comes home."""

from __future__ import annotations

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
