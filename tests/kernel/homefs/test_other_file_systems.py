"""Home's files on a file system with reused inode numbers, coarse timestamps, private mounts or layers."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.kernel import coarse_disk
from tests.support.kernel.homefs_host import LOGS_WARNINGS, Home, Host, served
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

WITHOUT_HANDLES = """
import errno
from mig.kernel import handles, openers
def of(fd, real=handles.of, **kw):
    if openers.filesystem(fd) == openers.FUSE:
        raise OSError(errno.EOPNOTSUPP, "as on CIFS and 9P")
    return real(fd, **kw)
handles.of = of
"""


@pytest.fixture
def places(request: pytest.FixtureRequest) -> Iterator[tuple[Home, Host]]:
    """A home that shows ``real`` as ``net``, and its host. ``real/a`` and ``real/b`` are file systems with the same inode numbers."""
    with served(LOGS_WARNINGS + getattr(request, "param", "")) as home:
        home.run("""
            os.mkdir("net")
            for d in ("real/a", "real/b"): os.makedirs(d); libc.mount("tmpfs", d, "tmpfs")
        """)
        argv = ["nsenter", "-m", "-t", str(home.pid), "bindfs", "-f", f"{home.here}/real", f"{home.here}/net"]
        with subprocess.Popen(argv) as bindfs:
            try:
                until(lambda: os.path.isdir(f"/proc/{home.pid}/root{home.here}/net/a"))
                yield home, home.host()
            finally:
                bindfs.kill()


def test_a_new_file_with_the_number_of_a_deleted_one_exists(places: tuple[Home, Host]) -> None:
    home, host = places
    number = home.run("open('net/a/old', 'w').write('old'); say(os.stat('net/a/old').st_ino)")
    assert host.run("say(open('net/a/old').read())") == "old"
    assert home.run("os.unlink('real/a/old'); open('real/b/new', 'w').write('new'); say(os.stat('net/b/new').st_ino)") == number
    assert host.run("say(open('net/b/new').read())") == "new"


@pytest.mark.parametrize(("removed", "kept"), [("first", "second"), ("second", "first")])
def test_a_hard_link_outlives_the_other_name(places: tuple[Home, Host], removed: str, kept: str) -> None:
    home, host = places
    host.run(f"""
        os.chdir("net"); open("first", "w").write("data"); os.link("first", "second")
        assert os.path.samefile("first", "second")
        held = os.open("first", os.O_PATH)
        os.unlink({removed!r})
        assert open({kept!r}).read() == "data"
    """)
    assert "same inode number" not in home.log.read_text()


@pytest.mark.parametrize("places", [WITHOUT_HANDLES], ids=["no handles"], indirect=True)
def test_links_of_a_changing_file_are_no_collision(places: tuple[Home, Host]) -> None:
    home, host = places
    home.run("open('real/first', 'w').close(); os.link('real/first', 'real/second'); os.stat('net/first'); os.stat('net/second')")
    host.run("""
        first = open("net/first", "wb", 0); first.write(b"data")
        assert open("net/second").read() == "data"
    """)
    assert "same inode number" not in home.log.read_text()


@pytest.mark.parametrize("places", ["", WITHOUT_HANDLES], ids=["handles", "no handles"], indirect=True)
@pytest.mark.parametrize("has_links", [False, True])
def test_two_files_with_one_number_stay_apart(places: tuple[Home, Host], has_links: bool) -> None:
    home, host = places
    home.run(f"""
        for _ in range(10000):  # until they have the same times too, like a file and its snapshot
            for d in "ab": os.write(fd := os.open("real/" + d + "/file", os.O_WRONLY | os.O_CREAT), d.encode()); os.close(fd)
            if len(set(os.stat("real/" + d + "/file").st_ctime_ns for d in "ab")) == 1: break
            for d in "ab": os.unlink("real/" + d + "/file")
        if {has_links}:
            for d in "ab": os.link("real/" + d + "/file", "real/" + d + "/link"); os.utime("real/" + d + "/file", (0, ord(d)))
    """)
    host.run("""
        a, b = open("net/a/file", "r+"), open("net/b/file", "r+")
        assert (a.read(), b.read()) == ("a", "b")
        b.write("+"); b.close()
    """)
    assert home.run("for d in 'ab': say(open(f'real/{d}/file').read())").split() == ["a", "b+"]
    assert "same inode number" in home.log.read_text()


@pytest.mark.parametrize("top", ["real", "net"])
def test_an_open_shows_a_change_within_the_same_second(places: tuple[Home, Host], tmp_path: Path, top: str) -> None:
    home, host = places
    home.run(f"assert not os.system({coarse_disk.mount_command(tmp_path / 'disk', 'real/a')!r})")
    guest = host.start(f"for _ in range(9): sys.stdin.readline(); say(open('{top}/a/file').read())")
    for text in "123456789":
        Path(f"/proc/{home.pid}/root{home.here}/{top}/a/file").write_text(text)
        guest.go_on()
        assert guest.line() == text
    guest.end()


def test_an_open_file_shows_a_change_within_the_same_second(places: tuple[Home, Host], tmp_path: Path) -> None:
    home, host = places
    home.run(f"assert not os.system({coarse_disk.mount_command(tmp_path / 'disk', 'real/a')!r})")
    guest = host.start("""
        say("ready"); sys.stdin.readline()
        say(os.pread(fd := os.open("net/a/file", os.O_RDONLY), 3, 0).decode())
        assert any(time.sleep(0.1) or os.pread(fd, 3, 0) == b"new" for _ in range(200))
    """)
    assert guest.line() == "ready"
    coarse_disk.wait_for_next_second()
    with open(f"/proc/{home.pid}/root{home.here}/net/a/file", "wb", buffering=0) as file:
        file.write(b"old")
        guest.go_on()
        assert guest.line() == "old"
        os.pwrite(file.fileno(), b"new", 0)
    guest.end()


@pytest.mark.parametrize("owner", [1000, 1001])
def test_a_mount_that_admits_only_the_guests_user_causes_a_warning(places: tuple[Home, Host], owner: int) -> None:
    home, host = places
    mounted = home.start(f"""
        os.mkdir("private"); fd = os.open("/dev/fuse", os.O_RDWR)
        libc.mount("mine", "private", "fuse.sshfs", 0, f"fd={{fd}},rootmode=40000,user_id={owner},group_id={owner}")
        say("mounted"); sys.stdin.readline()
    """)
    try:
        assert mounted.line() == "mounted"
        host.run("os.setgid(1000); os.setuid(1000); os.listdir('.')")
        assert "allow_other" not in home.log.read_text()
        host.run("os.setgid(1000); os.setuid(1000); assert not os.path.exists('private/a') and not os.path.exists('private/b')")
        assert home.log.read_text().count("allow_other") == (owner == 1000)
    finally:
        mounted.end()


def _overlay_with_links(home: Home) -> None:
    """Mount an overlay ``m``, in whose lower layer ``a`` and ``b`` are hard links. A change to either makes it a file of its own."""
    home.run("""
        os.chdir("small"); list(map(os.mkdir, "luwm")); open("l/a", "w").write("old"); os.link("l/a", "l/b")
        libc.mount("overlay", "m", "overlay", 0, "lowerdir=l,upperdir=u,workdir=w,index=off")
    """)


def test_a_link_in_an_overlay_keeps_its_contents_when_the_other_is_written(places: tuple[Home, Host]) -> None:
    home, host = places
    _overlay_with_links(home)
    assert host.run("os.chdir('small/m'); open('a', 'w').write('new'); say(open('b').read() + open('a').read())") == "oldnew"
    assert "hard link" not in home.log.read_text()


@pytest.mark.parametrize("change", ["open('b', 'w')", "os.chmod('b', 0o600)"])
def test_a_change_that_may_have_hit_the_other_link_is_reported(places: tuple[Home, Host], change: str) -> None:
    home, host = places
    _overlay_with_links(home)
    host.run(f"os.chdir('small/m'); held = [os.open(name, os.O_PATH) for name in 'ab']; {change}")
    assert "hard link" in home.log.read_text()


def test_a_rollback_knows_its_own_changes_by_coarse_timestamps(places: tuple[Home, Host], tmp_path: Path) -> None:
    home, host = places
    home.run(f"assert not os.system({coarse_disk.mount_command(tmp_path / 'disk', 'small')!r}); open('small/file', 'w').write('0')")
    (log := tmp_path / "log").mkdir()
    for mark in (1, 2):
        assert home.ask("mark", number=mark, directory=str(log)) == {"op": "marked"}
        host.run(f"open('small/file', 'r+').write('{mark}')")
    coarse_disk.wait_for_next_second()
    time.sleep(0.2)
    assert [home.ask("undo", to=mark)["conflicts"] for mark in (2, 1)] == [[], []]
    assert home.run("say(open('small/file').read())") == "0"


def test_removals_on_a_file_system_that_works_by_paths_are_undone(places: tuple[Home, Host], tmp_path: Path) -> None:
    home, host = places
    look = "say([(name, open(f'real/a/{name}').read(), os.stat(f'real/a/{name}').st_mtime) for name in sorted(os.listdir('real/a'))])"
    before = home.run(f"for name in 'xyz': open(f'real/a/{{name}}', 'w').write(name); os.utime(f'real/a/{{name}}', (5, 5))\n{look}")
    assert home.ask("mark", number=1, directory=str(tmp_path)) == {"op": "marked"}
    host.run("os.chdir('net/a'); os.unlink('x'); os.rename('y', 'z'); open('z', 'a').write('+')")
    assert home.ask("undo", to=1)["conflicts"] == []
    assert home.run(look) == before


def test_a_change_through_a_removed_name_is_undone_under_the_remaining_one(places: tuple[Home, Host], tmp_path: Path) -> None:
    """The removed name lives on as .fuse_hiddenN or .nfsN, but only until the job's descriptor is closed."""
    home, host = places
    guest = host.start("""
        os.chdir("net/a"); f = os.open("first", os.O_RDWR | os.O_CREAT); os.write(f, b"old"); os.link("first", "second"); os.unlink("first")
        time.sleep(1.1); say("linked"); sys.stdin.readline(); os.write(f, b"new")  # bindfs caches the link count for a second
    """)
    assert guest.line() == "linked"
    assert home.ask("mark", number=1, directory=str(tmp_path)) == {"op": "marked"}
    guest.end()
    until(lambda: os.listdir(f"/proc/{home.pid}/root{home.here}/real/a") == ["second"])
    assert home.ask("undo", to=1)["conflicts"] == []
    assert home.run("say(open('real/a/second').read())") == "old"


def test_a_change_reaches_the_other_spellings_in_a_directory_that_ignores_case() -> None:
    with served() as home:
        home.run("os.mkdir('disk'); assert not os.system('truncate -s 4M image; mkntfs -qFf image 2>/dev/null')")
        disk = ["lowntfs-3g", "-o", "ignore_case,no_detach", f"{home.here}/image", f"{home.here}/disk"]
        with subprocess.Popen(["nsenter", "-m", "-t", str(home.pid), *disk], stderr=subprocess.DEVNULL) as ntfs:
            try:
                until(lambda: f"{home.here}/disk" in Path(f"/proc/{home.pid}/mounts").read_text())
                host = home.host()
                cases = (home, "a", "A"), (home, "Bb", "bB"), (home, "\xe4", "\xc4"), (host, "c", "C"), (host, "D", "d")
                for i, (where, name, other) in enumerate(cases):
                    home.run(f"os.mkdir('disk/{i}')")
                    for text in ("old", "new"):
                        where.run(f"os.chdir('disk/{i}'); open('temp', 'w').write({text!r}); os.rename('temp', {name!r})")
                        assert host.run(f"say(open('disk/{i}/{other}').read())") == text, name
            finally:
                ntfs.kill()
