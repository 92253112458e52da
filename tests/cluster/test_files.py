"""Files of a process that moves: all of them stay home's, open ones stay as they are."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import Servant, servant
from tests.support.waiting import first

FLOCK = "flock -n /tmp/locked true"
ROUND = ("n2", "n3", "home")


def fcntl_free(lab: Any) -> bool:
    """Whether another process at home gets the record lock."""
    r = lab.run("n1", ["python3", "-S", "-c", "import fcntl; fcntl.lockf(open('/tmp/locked', 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"])
    assert r.returncode in (0, 1)
    return int(r.returncode) == 0


def go_round(s: Servant, *route: str) -> Any:
    """Move along, telling where."""
    for to in route or ROUND:
        s.move(to)
        yield to


@pytest.mark.thorough
def test_offsets_and_appending(lab: Any) -> None:
    lab.run("n1", "rm -f /tmp/w /tmp/a; seq 100000 100999 > /tmp/r", check=True)
    lab.run("n1", "echo first > /tmp/a", 1000, check=True)
    with servant(lab) as s:
        s.do("r = os.open('/tmp/r', os.O_RDONLY); w = os.open('/tmp/w', os.O_RDWR | os.O_CREAT, 0o640); d = os.dup(w)")
        s.do("a = os.open('/tmp/a', os.O_WRONLY | os.O_APPEND)")
        expected, appended = "", "first\n"
        for i, to in enumerate(("start", *ROUND)):
            if i:
                s.move(to)
            assert s.ask("os.read(r, 7)") == b"%d\n" % (100000 + i)
            s.do(f"os.write(w, b'{to}\\n'); os.write(d, b'dup\\n'); os.write(a, b'{to}\\n')")
            lab.run("n1", f"echo by-home-{i} >> /tmp/a", 1000, check=True)
            expected += f"{to}\ndup\n"
            appended += f"{to}\nby-home-{i}\n"
            assert s.ask("os.lseek(d, 0, os.SEEK_CUR)") == len(expected)
            assert lab.run("n1", "cat /tmp/w").stdout == expected, "home sees it at once"
            assert lab.run("n1", "cat /tmp/a").stdout == appended
            assert s.ask("os.pread(w, 100000, 0).decode()") == expected
        assert s.ask("oct(os.fstat(w).st_mode)") == "0o100640"


@pytest.mark.thorough
def test_unlinked_and_renamed(lab: Any) -> None:
    with servant(lab) as s:
        s.do("u = os.open('/tmp/u', os.O_RDWR | os.O_CREAT); os.write(u, b'gone'); os.unlink('/tmp/u')")
        s.do("n = os.open('/tmp/old', os.O_RDWR | os.O_CREAT); os.rename('/tmp/old', '/tmp/new')")
        for to in go_round(s):
            s.do(f"os.write(u, b'+{to}'); os.write(n, b'+{to}')")
            assert s.ask("os.fstat(u).st_nlink") == 0
        assert s.ask("os.pread(u, 100, 0)") == b"gone+n2+n3+home"
        assert lab.run("n1", "cat /tmp/new").stdout == "+n2+n3+home"
        assert s.ask("os.path.exists('/tmp/u') or os.path.exists('/tmp/old')") is False


def test_unlinked_while_away(lab: Any) -> None:
    with servant(lab) as s:
        s.do("f = os.open('/tmp/later', os.O_RDWR | os.O_CREAT); os.write(f, b'still here')")
        s.move("n2")
        lab.run("n1", "rm /tmp/later", check=True)
        assert s.ask("os.pread(f, 100, 0)") == b"still here"
        lab.wait_for(lambda: s.ask("os.path.exists('/tmp/later')") is False)
        s.move("n3")
        assert s.ask("os.pread(f, 100, 0)") == b"still here"
        s.move("home")
        assert s.ask("os.pread(f, 100, 0)") == b"still here"


def test_mappings(lab: Any) -> None:
    lab.run("n1", "yes 0123456789abcde | head -c 16384 > /tmp/m; cp /tmp/m /tmp/p", 1000, check=True)
    with servant(lab) as s:
        s.do("f = open('/tmp/m', 'r+b'); m = mmap.mmap(f.fileno(), 16384)")
        s.do("g = open('/tmp/p', 'rb'); p = mmap.mmap(g.fileno(), 16384, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ | mmap.PROT_WRITE)")
        s.do("p[:5] = b'DIRTY'; m[:4] = b'home'; anon = mmap.mmap(-1, 1 << 20); anon[-5:] = b'share'")
        for to in go_round(s):
            assert s.ask("(p[:5], p[5:16], p[4096:4112], anon[-5:])") == (b"DIRTY", b"56789abcde\n", b"0123456789abcde\n", b"share")
            s.do(f"m[4096:4104] = {to.encode()!r}.ljust(8); m.flush()")
            assert lab.run("n1", "head -c 4104 /tmp/m | tail -c 8").stdout == to.ljust(8)
        assert s.ask("m[:4]") == b"home"
        assert lab.run("n1", "head -c 5 /tmp/p").stdout == "01234", "private is private"


@pytest.mark.thorough
def test_files_with_one_inode_number_on_two_file_systems(lab: Any) -> None:
    a, b = "/mnt/a", "/mnt/b"
    lab.run("n1", f"umask 0; for d in {a} {b}; do mkdir -p $d; mount -t tmpfs $d $d; echo $d > $d/file; done", check=True)
    try:
        with servant(lab) as s:
            s.do(f"files = [open(d + '/file', 'r+b') for d in ({a!r}, {b!r})]")
            assert s.ask("len({os.fstat(f.fileno()).st_ino for f in files})") == 1
            s.do("maps = [mmap.mmap(f.fileno(), 6, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ) for f in files]")
            s.do(f"gone = [open(d + '/gone', 'w+b', 0) for d in ({a!r}, {b!r})]")
            s.do("for f in gone: os.unlink(f.name); f.write(f.name.encode())")
            s.do("fcntl.flock(files[0], fcntl.LOCK_EX); fcntl.lockf(files[1], fcntl.LOCK_EX)")
            for _ in go_round(s):
                assert s.ask("[m[:] for m in maps]") == [a.encode(), b.encode()]
                assert s.ask("[os.pread(f.fileno(), 99, 0) for f in gone]") == [f"{a}/gone".encode(), f"{b}/gone".encode()]
                assert lab.run("n1", f"flock -n {a}/file true").returncode == 1 and lab.run("n1", f"flock -n {b}/file true").returncode == 0
    finally:
        lab.run("n1", f"umount {a} {b}", check=True)


@pytest.mark.parametrize("kind", first(1, ["flock", "lockf"]))
@pytest.mark.thorough
def test_locks(lab: Any, kind: str) -> None:
    def free() -> bool:
        return lab.run("n1", FLOCK).returncode == 0 if kind == "flock" else fcntl_free(lab)

    lab.run("n1", "touch /tmp/locked; chmod 666 /tmp/locked", check=True)
    with servant(lab) as s:
        s.do(f"f = open('/tmp/locked', 'r+'); fcntl.{kind}(f, fcntl.LOCK_EX)")
        assert not free()
        for to in go_round(s, "n2", "n3", "home", "n2"):
            assert not free(), f"held for others at home while on {to}"
        s.do(f"fcntl.{kind}(f, fcntl.LOCK_UN)")
        assert free()
        s.do(f"fcntl.{kind}(f, fcntl.LOCK_EX)")
        assert not free()
        assert s.end() == 0
        lab.wait_for(free, what="the lock of a guest that ended is free")


def test_a_lock_that_the_guest_waits_for(lab: Any) -> None:
    lab.run("n1", "touch /tmp/locked; chmod 666 /tmp/locked; rm -f /tmp/go", check=True)
    holder = lab.spawn("n1", "flock /tmp/locked bash -c 'touch /tmp/held; while [ ! -e /tmp/go ]; do sleep 0.05; done'")
    lab.wait_for(lambda: lab.path("n1", "/tmp/held").exists())
    with servant(lab) as s:
        s.do("f = open('/tmp/locked', 'r+')")
        s.move("n2")
        s.begin("fcntl.flock(f, fcntl.LOCK_EX)")
        lab.run("n1", "sleep 0.3")
        assert not s.answered()
        lab.run("n1", "touch /tmp/go", check=True)
        s.answer()
        lab.wait_for(lambda: not lab.alive("n1", holder))
        assert lab.run("n1", FLOCK).returncode == 1


@pytest.mark.parametrize("uid", first(1, [1000, 0]))
@pytest.mark.thorough
def test_new_files_belong_to_the_user_at_home(lab: Any, uid: int) -> None:
    lab.run("n1", "rm -rf /tmp/mine; install -d -m 777 /tmp/mine; echo secret > /tmp/mine/root; chmod 600 /tmp/mine/root", check=True)
    with servant(lab, uid) as s:
        s.do("os.umask(0o027)")
        for to in go_round(s):
            s.do(f"open('/tmp/mine/{to}', 'w').write('{to}'); os.mkdir('/tmp/mine/d{to}'); os.symlink('{to}', '/tmp/mine/l{to}')")
            assert lab.run("n1", f"stat -c '%u %g %a' /tmp/mine/{to} /tmp/mine/d{to}; cat /tmp/mine/l{to}").stdout == (
                f"{uid} {uid} 640\n{uid} {uid} 750\n{to}"
            )
            may = s.ask("os.access('/tmp/mine/root', os.R_OK)")
            assert may is (uid == 0)
        assert not lab.path("n2", "/tmp/mine").exists(), "the host has none of it"


def test_what_exists_only_at_home(lab: Any) -> None:
    lab.run("n2", "echo wrong > /tmp/who; mkdir -p /tmp/only-n2", check=True)
    lab.run("n1", "echo before > /tmp/who; rm -rf /tmp/dir", check=True)
    with servant(lab) as s:
        s.move("n2")
        assert s.ask("open('/tmp/who').read()") == "before\n"
        lab.run("n1", "echo after > /tmp/who; mkdir /tmp/dir; touch /tmp/dir/x /tmp/dir/y", check=True)
        lab.wait_for(lambda: s.ask("open('/tmp/who').read()") == "after\n", "what home writes is read")
        assert s.ask("sorted(os.listdir('/tmp/dir'))") == ["x", "y"]
        assert s.ask("os.path.exists('/tmp/only-n2')") is False
        s.do("import colorsys, wave")  # modules that were not loaded before
        lab.run("n1", "rm -r /tmp/dir", check=True)
        lab.wait_for(lambda: s.ask("os.path.exists('/tmp/dir')") is False)


@pytest.mark.thorough
def test_other_programs(lab: Any) -> None:
    script = "/usr/local/bin/only-home"
    lab.run("n1", f"printf '#!/bin/sh\\necho script of home $1\\n' > {script}; chmod 755 {script}", check=True)
    with servant(lab, cwd="/tmp") as s:
        for to in go_round(s):
            assert s.ask("subprocess.run(['only-home', 'x'], capture_output=True, text=True).stdout") == "script of home x\n", to
            line = "hostname; pwd; id -u; exit 3"
            assert s.ask(f"subprocess.run('{line}', shell=True, capture_output=True, text=True).stdout") == "n1\n/tmp\n1000\n"
            assert s.ask("subprocess.run('kill -9 $$', shell=True).returncode") == -9


@pytest.mark.thorough
def test_directories_and_empty_descriptors(lab: Any) -> None:
    lab.run("n1", "rm -rf /tmp/many; mkdir /tmp/many; cd /tmp/many; touch $(seq 1 300)", check=True)
    with servant(lab) as s:
        s.do("d = os.open('/tmp/many', os.O_RDONLY | os.O_DIRECTORY); p = os.open('/tmp/many/1', os.O_PATH)")
        s.do("n = os.open('/dev/null', os.O_RDWR)")
        s.do("z = os.open('/dev/zero', os.O_RDONLY); u = os.open('/dev/urandom', os.O_RDONLY)")
        for to in go_round(s):
            assert s.ask("len(os.listdir(d))") == 300, to
            assert s.ask("os.readlink(f'/proc/self/fd/{p}')") == "/tmp/many/1"
            assert s.ask("(os.write(n, b'x'), os.read(n, 1), os.read(z, 2), len(os.read(u, 9)))") == (1, b"", b"\0\0", 9)


WATCH = """
import select
file, poll, pipe = open("/usr/include/stdio.h"), select.epoll(), os.pipe()
poll.register(pipe[0], select.EPOLLIN | select.EPOLLET)
poll.register(file, select.EPOLLIN | {flags})
"""


@pytest.mark.thorough
def test_a_guest_comes_home_with_a_file_in_its_epoll_set(lab: Any) -> None:
    """Go's runtime adds every file that it opens, edge-triggered. Only on a host does that succeed for a regular one."""
    with servant(lab) as s:
        s.move("n2")
        s.do(WATCH.format(flags="select.EPOLLET"))
        s.move("home")
        assert s.ask("os.write(pipe[1], b'x') and [fd for fd, _ in poll.poll()] == [pipe[0]] and bool(file.read())")


@pytest.mark.thorough
def test_a_guest_that_depends_on_events_of_a_file_stays_on_its_host(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do(WATCH.format(flags=0))
        assert "waits for a regular file with epoll" in lab.run("n1", ["migrate", str(s.pid), "home"]).stderr
        assert s.ask("[fd for fd, _ in poll.poll()] == [file.fileno()]")
