"""An undo has the rights of the guest's user, and knows only of what has succeeded."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs.guest import Guest
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.kernel import syscalls
from tests.support.kernel.homefs_host import Home, Host, home
from tests.support.kernel.squashed import private_mounts, squashed
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_picture import picture

__all__ = ["home", "log_directory"]

USER = "os.setgroups([]); os.setgid(1000); os.setuid(1000)\n"
FILES = """
    os.makedirs("tree/roots/empty"); os.makedirs("tree/mine/full/in"); os.chdir("tree")
    for name in ("roots/file", "mine/file", "mine/roots", "roots/mine"): open(name, "w").write(name)
    for name in ("mine", "mine/file", "mine/full", "roots/mine"): os.chown(name, 1000, 1000)
"""


def marked(home: Home, log: str) -> Host:
    home.ask("guest", guest=Guest(1000, 1000, frozenset({1000}), frozenset({1000})).to_map())
    assert home.ask("mark", number=1, directory=log) == {"op": "marked"}
    return home.host(checked=False)


@pytest.fixture(params=["/tmp", "/dev/shm"], ids=["one disk", "two disks"])
def log(request: pytest.FixtureRequest, home: Home) -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="mig-undo-", dir=request.param) as directory:
        yield directory
        home.ask("forget marks", before=-1)


def test_a_thread_that_has_been_root_is_the_user_again(tmp_path: Path) -> None:
    (tmp_path / "roots").touch(0o600)
    before = [line for line in Path("/proc/thread-self/status").read_text().splitlines() if line.startswith(("Cap", "Uid", "Gid", "Gro"))]
    with acting_as(User(1000, 1000, (7,))):
        with syscalls.as_root():
            (tmp_path / "roots").read_text()
        with pytest.raises(PermissionError):
            (tmp_path / "roots").read_text()
    assert set(before) <= set(Path("/proc/thread-self/status").read_text().splitlines())


def test_what_was_refused_is_none_of_the_guests_business(home: Home, log_directory: str) -> None:
    home.run(FILES)
    marked(home, log_directory).run(f"""{USER}os.chdir("tree")
for call, *args in (
    (os.truncate, "roots/file", 0), (open, "roots/file", "w"), (os.chmod, "roots/file", 0o666), (os.utime, "roots/file", (1, 1)),
    (os.setxattr, "roots/file", "user.x", b"x"), (os.unlink, "roots/file"), (os.rename, "mine/file", "roots/file"),
    (os.mkdir, "roots/new"), (os.rmdir, "roots/empty"), (os.rmdir, "mine/full"), (os.removexattr, "mine/file", "user.none"),
): fails(call, *args)
""")
    assert Path(home.here, "tree/roots/file").stat().st_nlink == 1
    home.run("""
        os.chdir("tree")
        for name in ("roots/file", "mine/file"): open(name, "w").write("edited"); os.chmod(name, 0o600)
        os.chmod("roots", 0o700); os.rename("mine/full", "mine/moved")
    """)
    after = picture(f"{home.here}/tree")
    assert home.ask("undo", to=1)["conflicts"] == [] and picture(f"{home.here}/tree") == after


def test_a_change_after_a_refusal_is_undone_to_what_was_there_then(home: Home, log_directory: str) -> None:
    home.run(FILES)
    host = marked(home, log_directory)
    host.run(f'{USER}fails(os.removexattr, "tree/mine/file", "user.none")')
    home.run('open("tree/mine/file", "w").write("edited")')
    host.run(f'{USER}open("tree/mine/file", "w").write("by the job")')
    assert home.ask("undo", to=1)["conflicts"] == [] and Path(home.here, "tree/mine/file").read_text() == "edited"


def test_nothing_is_undone_where_the_user_has_lost_access(home: Home, log_directory: str) -> None:
    home.run(FILES)
    marked(home, log_directory).run(f'{USER}open("tree/mine/file", "w").write("by the job")')
    os.chmod(f"{home.here}/tree", 0o700)
    after = picture(f"{home.here}/tree")
    assert home.ask("undo", to=1)["conflicts"] == [f"{home.here}/tree/mine: it is not where the guest knew it: Permission denied"]
    assert picture(f"{home.here}/tree") == after


def test_the_users_own_modes_are_no_obstacle(home: Home, log: str) -> None:
    home.run(FILES)
    before = picture(f"{home.here}/tree")
    marked(home, log).run(f"""{USER}os.chdir("tree/mine")
os.makedirs("a/b"); os.write(os.open("a/b/object", os.O_CREAT | os.O_WRONLY, 0o444), b"x"); open("file", "w").write("x")
os.chmod("file", 0); os.rename("file", "a/file"); os.rename("full", "a/full"); os.unlink("a/file"); open("../roots/mine", "a").write("x")
for name in ("a/full", "a/b", "a", "."): os.chmod(name, 0)
""")
    assert home.ask("undo", to=1)["conflicts"] == [] and picture(f"{home.here}/tree") == before


def test_anothers_file_that_the_guest_has_deleted_comes_back(home: Home, log: str) -> None:
    """From another disk as a copy, which is the user's own and therefore not set-uid."""
    home.run(FILES + '    os.chmod("mine/roots", 0o4755)')
    marked(home, log).run(f'{USER}os.unlink("tree/mine/roots")')
    assert home.ask("undo", to=1)["conflicts"] == []
    st = (file := Path(home.here, "tree/mine/roots")).stat()
    is_link = os.stat(log).st_dev == st.st_dev
    assert file.read_text() == "mine/roots" and (st.st_uid, st.st_mode & 0o7777) == ((0, 0o4755) if is_link else (1000, 0o755))


def test_a_file_that_the_guest_was_given_open(home: Home, log_directory: str) -> None:
    """As systemd opens the log of a service."""
    home.run('os.mkdir("private", 0o700); open("private/log", "w").write("before")')
    job = home.host(checked=False).start(f"""f = os.open("private/log", os.O_WRONLY | os.O_APPEND)
{USER}say("open"); sys.stdin.readline(); os.write(f, b"after")""")
    assert job.line() == "open"
    marked(home, log_directory)
    job.end()
    assert Path(home.here, "private/log").read_text() == "beforeafter"
    assert home.ask("undo", to=1)["conflicts"] == [] and Path(home.here, "private/log").read_text() == "before"


def test_files_on_another_machine_that_squashes_root(log_directory: str) -> None:
    with tempfile.TemporaryDirectory(prefix="mig-undo-files-") as here, private_mounts():
        os.chmod(here, 0o755)
        for name in ("small", "nfs", "nfs/sub"):
            os.mkdir(f"{here}/{name}", 0o700)
            os.chown(f"{here}/{name}", 1000, 1000)
        for name in ("nfs/sub/a", "nfs/b", "nfs/c"):
            Path(here, name).write_text(name * 9000)
            os.chmod(f"{here}/{name}", 0o600)
            os.chown(f"{here}/{name}", 1000, 1000)
        before = picture(f"{here}/nfs")
        with squashed(Path(here, "nfs")):
            home = Home(here=here)
            try:
                marked(home, log_directory).run(f"""{USER}os.chdir("nfs")
os.pwrite(os.open("sub/a", os.O_WRONLY), b"x", 9); open("b", "w").write("x"); os.unlink("c"); open("d", "w"); os.rename("b", "sub/b")
""")
                assert home.ask("undo", to=1)["conflicts"] == []
            finally:
                home.end()
        assert picture(f"{here}/nfs") == before


@pytest.mark.parametrize("others_write", [False, True])
@pytest.mark.parametrize("change", ["os.unlink('in/file'); os.rmdir('in')", "open('new', 'w').close(); os.rename('new', 'in/file')"])
def test_a_deleted_hard_link_comes_back_from_another_disk(home: Home, log_directory: str, change: str, others_write: bool) -> None:
    """The guest has never used the file's other name, as after ``cp -al`` or a local ``git clone``."""
    home.run(f"""os.chown("small", 1000, 1000)
{USER}os.chdir("small"); os.mkdir("in"); open("other", "w").write("old"); os.link("other", "in/file")""")
    marked(home, log_directory).run(f"{USER}os.chdir('small'); f = os.open('in/file', os.O_WRONLY); {change}; os.write(f, b'job')")
    if others_write:
        home.run('open("small/other", "a").write("+")')
        assert home.ask("undo", to=1)["conflicts"] and home.run('say(open("small/other").read())') == "job+"
    else:
        assert home.ask("undo", to=1)["conflicts"] == []
        home.run('assert os.path.samefile("small/other", "small/in/file") and open("small/other").read() == "old"')
