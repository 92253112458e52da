"""The undo log where others change home's files too, several marks and mounts exist, or room is short."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.kernel.homefs_host import REPO, Home, Host, home, host
from tests.support.kernel.undo_log import BEFORE, log_directory
from tests.support.kernel.undo_picture import picture
from tests.support.waiting import some

__all__ = ["home", "host", "log_directory"]


@pytest.fixture
def marked(home: Home, log_directory: str) -> str:
    """The tree, which a mark was made of."""
    home.run(BEFORE)
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    return f"{home.here}/tree"


INSIDE = "somebody else has made it, in a directory that the guest has renamed or replaced"
CONFLICTS = {
    "written": ('open("old", "a").write("x")', 'open("old", "a").write("y")', "old: somebody else has changed it"),
    "in between": ('open("old", "a").write("x")', 'open("old", "a").write("y")', "old: somebody else has changed it"),
    "new, then written": ('open("new", "a").write("x")', 'open("new", "a").write("y")', "new: somebody else has changed it"),
    "replaced": ('open("old", "a").write("x")', 'os.rename("sub/other", "old")', "old: somebody else has put something in its place"),
    "deleted": ('os.chmod("old", 0o600)', 'os.unlink("old")', "old: somebody else has removed it"),
    "made anew": ('os.unlink("old")', 'open("old", "w").write("y")', "old: somebody else has put something in its place"),
    "in what it has renamed": ('os.mkdir("c"); os.rename("c", "d")', 'open("d/x", "w")', f"d/x: {INSIDE}"),
    "in what it has replaced": ('os.rmdir("empty"); os.mkdir("empty")', 'open("empty/x", "w")', f"empty/x: {INSIDE}"),
    "a directory": ('open("sub/x", "w")', 'os.rename("sub", "bus")', "sub: it is not where the guest knew it: No such file or directory"),
    "permissions": ('os.chmod("sub", 0o700)', 'os.chmod("sub", 0o711)', "sub: somebody else has changed its permissions or owner"),
}


@pytest.mark.parametrize("what", CONFLICTS)
def test_the_work_of_others_is_not_undone(home: Home, host: Host, marked: str, what: str) -> None:
    guest, other, why = CONFLICTS[what]
    host.run(f'os.chdir("tree"); {guest}')
    home.run(f'os.chdir("tree"); {other}')
    if what == "in between":
        host.run(f'os.chdir("tree"); {guest}')
    after = picture(marked)
    undone = home.ask("undo", to=1)
    assert undone == {"op": "undone", "conflicts": [f"{marked}/{why}"], "files": 0, "bytes": 0}
    assert picture(marked) == after


def test_only_the_first_conflicts_are_named(home: Home, host: Host, marked: str) -> None:
    host.run('for i in range(100): os.symlink("a", f"tree/sub/{i}")')
    home.run('for i in range(100): os.unlink(f"tree/sub/{i}")')
    *named, rest = home.ask("undo", to=1)["conflicts"]
    assert (len(named), rest) == (20, "and 80 more")


HARMLESS = {
    "reads": 'open("old").read(); os.listdir("sub")',
    "makes files beside the guest's": 'open("sub/mine", "w").write("mine")',
    "makes a link": 'os.link("old", "sub/mine")',
    "changes what the guest does not": 'open("sub/deep/third", "w").write("mine")',
}


@pytest.mark.parametrize("what", HARMLESS)
def test_others_may_do_what_is_not_in_the_way(home: Home, host: Host, marked: str, what: str) -> None:
    before = picture(marked)
    host.run('os.chdir("tree"); open("old", "r+").write("x"); open("sub/new", "w").write("x"); os.unlink("sub/other")')
    home.run(f'os.chdir("tree"); {HARMLESS[what]}')
    others = picture(marked)
    assert home.ask("undo", to=1)["conflicts"] == []
    now = picture(marked)
    assert now[b"old"][-1] == before[b"old"][-1] and b"sub/new" not in now and now[b"sub/other"][:-2] == before[b"sub/other"][:-2]
    assert now.get(b"sub/mine", ())[-1:] == others.get(b"sub/mine", ())[-1:] or what == "makes a link"
    assert now[b"sub/deep/third"] == others[b"sub/deep/third"]


def test_each_mark_can_be_gone_back_to(home: Home, host: Host, marked: str, log_directory: str) -> None:
    pictures = [picture(marked)]
    for n in range(2, 5):
        host.run(
            f'os.chdir("tree"); open("old", "r+").write("{n}"); open("n{n}", "w"); os.path.exists("n{n - 1}") and os.unlink("n{n - 1}")'
        )
        assert home.ask("mark", number=n, directory=log_directory) == {"op": "marked"}
        pictures.append(picture(marked))
    host.run('os.chdir("tree"); os.unlink("old"); os.unlink("n4")')
    assert home.ask("forget marks", before=2) == {"op": "marks forgotten"}
    assert home.ask("undo", to=1)["conflicts"] == ["there is no mark 1"]
    for n in (4, 3, 2):
        assert home.ask("undo", to=n)["conflicts"] == []
        assert picture(marked) == pictures[n - 1]


@pytest.mark.thorough
def test_two_mounts_change_the_same_files(home: Home, host: Host, marked: str) -> None:
    before = picture(marked)
    code = """
        os.chdir("tree")
        for i in range(300):
            with open("old", "r+b") as f: f.seek(i * 97); f.write(b"{0}" * 50)
            open("{0}%d" % i, "w").close(); os.rename("{0}%d" % i, "both%d" % (i % 7))
            os.link("old", "{0}"); os.unlink("{0}")
    """
    other = home.host()
    both = [h.start(code.format(who)) for h, who in ((host, "a"), (other, "b"))]
    ends = [s.communicate() for s in both]
    assert all(s.returncode == 0 for s in both), ends
    assert home.ask("undo", to=1)["conflicts"] == []
    assert picture(marked) == before


def test_a_full_disk_ends_the_log_and_not_the_guest(home: Home, host: Host) -> None:
    """The log is on a file system of its own, so what was deleted has to be copied there, too."""
    home.run(BEFORE)
    home.run('os.mkdir("room"); libc.mount("tmpfs", "room", "tmpfs", 0, "size=12m"); open("tree/big", "wb").write(bytes(16 << 20))')
    tree, room = f"{home.here}/tree", f"{home.here}/room"
    before = picture(tree)
    assert home.ask("mark", number=1, directory=room) == {"op": "marked"}
    host.run('os.chdir("tree"); import shutil; shutil.rmtree("sub"); os.unlink("old"); os.unlink("fifo")')
    assert home.ask("undo", to=1)["conflicts"] == []
    assert picture(tree) == before
    host = home.host()
    host.run('os.chdir("tree"); os.unlink("sub/other"); open("big", "r+b").write(b"x" * (14 << 20)); open("new", "w").write("new")')
    undone = home.ask("undo", to=1)
    assert undone["conflicts"] == ["the changes after mark 1 could not be logged: there was no room on home's disk"]
    assert Path(tree, "new").read_text() == "new" and Path(tree, "big").read_bytes()[: 14 << 20] == b"x" * (14 << 20)
    before = picture(tree)
    assert home.ask("mark", number=2, directory=room) == {"op": "marked"}
    home.host().run('open("tree/new", "a").write("er")')
    assert home.ask("undo", to=2)["conflicts"] == [] and picture(tree) == before


def test_a_file_keeps_its_other_name_when_the_log_is_on_another_disk(home: Home, host: Host) -> None:
    """The log has a copy of what was deleted; a name that was exchanged still leads to the file itself."""
    home.run('os.mkdir("disk"); libc.mount("tmpfs", "disk", "tmpfs", 0, "size=4m"); os.mkdir("tree"); open("tree/d", "w").write("d")')
    home.run('os.symlink("d", "tree/a")')
    before = picture(f"{home.here}/tree")
    assert home.ask("mark", number=1, directory=f"{home.here}/disk") == {"op": "marked"}
    host.run("""
        os.chdir("tree"); os.link("d", "b"); here = os.open(".", os.O_RDONLY)
        assert not ctypes.CDLL(None).renameat2(here, b"a", here, b"b", 2)
        os.unlink("d"); open("d", "w").write("new"); os.unlink("b"); os.mkdir("b")
    """)
    assert home.ask("undo", to=1)["conflicts"] == []
    assert picture(f"{home.here}/tree") == before


@pytest.mark.parametrize(("first", "count"), some([(0, 40), *((n, 1000) for n in range(1000, 11000, 1000))], (0, 40)))
@pytest.mark.thorough
def test_a_killed_server_and_an_undoing_that_is_broken_off(first: int, count: int) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.kernel.undo_trial", str(first), str(count)], cwd=REPO, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert os.path.isdir(REPO)


@pytest.mark.parametrize(("file", "at"), [("data", 100), ("log", 24), ("log", 40)])
def test_a_damaged_log_undoes_nothing(home: Home, host: Host, marked: str, log_directory: str, file: str, at: int) -> None:
    """The disk has lost all of a file from some byte on."""
    host.run('os.chdir("tree"); open("old", "r+").write("x" * 50000); open("new", "w").write("x")')
    after, spoilt = picture(marked), Path(log_directory, "1", file)
    with spoilt.open("r+b") as f:
        f.seek(at)
        f.write(bytes(spoilt.stat().st_size - at))
    [why, *_] = home.ask("undo", to=1)["conflicts"]
    assert "is damaged" in why and picture(marked) == after


@pytest.mark.parametrize("between", ["pass", "os.pwrite(f, b'y' * 99, at + (3 << 20))", "os.ftruncate(f, at + (2 << 20) + 5)"])
def test_what_is_copied_ahead_of_the_guest_is_as_it_was(home: Home, host: Host, log_directory: str, between: str) -> None:
    home.run('os.mkdir("tree"); open("tree/large", "wb").write(os.urandom((20 << 20) + 77))')
    before = picture(f"{home.here}/tree")
    home.ask("mark", number=1, directory=log_directory)
    host.run(f"""
        f = os.open("tree/large", os.O_WRONLY)
        for at in range(0, 18_000_000, 100_000):
            os.pwrite(f, b"x" * 100_000, at)
            if at in (1_200_000, 5_000_000): {between}
    """)
    assert home.ask("undo", to=1)["conflicts"] == [] and picture(f"{home.here}/tree") == before
