"""Several jobs in one directory: one that the guest has made stays while others use it, and the guest can make it again."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest

from tests.support.kernel.homefs_host import Home, Host, home, host, served
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.weak_disk import own_ext4
from tests.support.waiting import until

__all__ = ["home", "host", "log_directory"]

JOB = """
    assert "out" not in os.listdir(".") and not os.path.exists("out")
    os.mkdir("out"); assert os.listdir("out") in ([], ["b"])
    os.mkdir("out/deep"); os.mkdir("out/own"); open("out/deep/a", "x").write("a")
"""


def found(home: Home) -> set[str]:
    return {str(f.relative_to(home.here)) for f in Path(home.here, "out").rglob("*")}


def test_a_neighbours_files_stay_and_the_guest_makes_its_directories_again(home: Home, host: Host, log_directory: str) -> None:
    home.ask("mark", number=1, directory=log_directory)
    host.run(JOB)
    home.run('open("out/b", "w").write("b"); open("out/deep/c", "w").write("c")')
    assert home.ask("undo", to=1)["conflicts"] == []
    assert found(home) == {"out/b", "out/deep", "out/deep/c"}
    home.ask("mark", number=2, directory=log_directory)
    assert home.ask("undo", to=2)["conflicts"] == [], "it is lost again before its mkdir"
    home.host().run(JOB)
    assert home.ask("undo", to=2)["conflicts"] == [], "and after it"
    home.proc.kill()
    home.proc.wait()
    again = Home(here=home.here)
    try:
        again.ask("mark", number=2, directory=log_directory)
        again.host().run(JOB + '    assert fails(os.mkdir, "out") == "EEXIST" and open("out/deep/c").read() == "c"')
    finally:
        again.end()
    assert found(home) == {"out/b", "out/deep", "out/deep/c", "out/deep/a", "out/own"}


def test_an_empty_directory_stays_for_who_is_about_to_use_it(home: Home, host: Host, log_directory: str) -> None:
    home.ask("mark", number=1, directory=log_directory)
    host.run('os.makedirs("out/entered"); os.mkdir("out/seen by a guest"); os.mkdir("out/unused")')
    neighbour, guest = home.start('os.chdir("out/entered"); say("in"); sys.stdin.readline(); open("b", "w")'), Home(here=home.here)
    try:
        guest.host().run('os.makedirs("out/seen by a guest", exist_ok=True)')
        assert neighbour.line() == "in" and home.ask("undo", to=1)["conflicts"] == []
    finally:
        neighbour.end()
        guest.end()
    assert found(home) == {"out/entered", "out/entered/b", "out/seen by a guest"}


def test_a_neighbour_may_change_the_mode_of_a_common_directory(home: Home, host: Host, log_directory: str) -> None:
    (out := Path(home.here, "out")).mkdir(0o700)
    home.ask("mark", number=1, directory=log_directory)
    host.run('open("out/a", "w")')
    out.chmod(0o775)
    assert home.ask("undo", to=1)["conflicts"] == [] and found(home) == set() and out.stat().st_mode & 0o777 == 0o775


def test_a_guest_that_does_not_make_it_again_sees_it_in_the_end(log_directory: str) -> None:
    home = Home(change="from mig.homefs.undo.rollback import retained_dirs as r; r.SLOWER, r.MARGIN_S = 0, -1")
    try:
        home.ask("mark", number=1, directory=log_directory)
        home.host().run('os.mkdir("out")')
        Path(home.here, "out/b").touch()
        assert home.ask("undo", to=1)["conflicts"] == []
        assert home.host().run('say(os.listdir("out"))') == "['b']"
        assert home.ask("forget marks", before=-1) == {"op": "marks forgotten"} and os.listdir(log_directory) == []
    finally:
        home.end()


@pytest.mark.parametrize("lock", ['os.mkdir("lock"); os.mknod("lock/owner")', 'os.mknod("lock")'])
def test_a_neighbour_holds_a_lock_that_the_guest_has_made_and_removed(tmp_path: Path, log_directory: str, lock: str) -> None:
    """On ext4 it has the inode number of the guest's."""
    with own_ext4(tmp_path / "image", top := tmp_path / "disk"), served(here=str(top)) as home:
        home.ask("mark", number=1, directory=log_directory)
        free = os.statvfs(top).f_ffree
        home.host().run(f'{lock}; os.system("rm -r lock")')
        until(lambda: os.statvfs(top).f_ffree == free, "the file server has closed it")
        home.run(lock)
        assert home.ask("undo", to=1)["conflicts"] == []
        assert home.host().run('say(fails(os.mkdir, "lock"))') == "EEXIST" and (top / "lock/owner").exists() == ("owner" in lock)


@pytest.mark.parametrize("mode", ["w", "r"])
def test_a_lock_file_that_the_guest_has_made_stays_for_its_holder(home: Home, host: Host, log_directory: str, mode: str) -> None:
    home.ask("mark", number=1, directory=log_directory)
    host.run('os.mkdir("out"); open("out/lock", "x"); open("out/unused", "x")')
    with open(f"{home.here}/out/lock", mode) as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        for _ in range(2):
            assert home.ask("undo", to=1)["conflicts"] == [] and found(home) == {"out/lock"}
            home.host().run("""
                import fcntl; os.mkdir("out"); assert os.listdir("out") == []
                assert fails(fcntl.flock, open("out/lock", "x"), fcntl.LOCK_EX | fcntl.LOCK_NB) == "EAGAIN"
            """)
