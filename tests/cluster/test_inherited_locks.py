"""A lock of an open file that a guest has inherited belongs to all processes that have it, on whichever node it was taken."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import file_text, migrate, servant
from tests.support.lab.pair import CHILD, pair
from tests.support.lab.split import child, parent, wait_until_listed

pytestmark = pytest.mark.thorough

APPEND = "os.O_WRONLY | os.O_APPEND"


def ofd(kind: str, fd: str = "FD") -> str:
    """Return an expression that sets an OFD lock on the first ten bytes, and is true."""
    lock = f"__import__('struct').pack('hhqqq', __import__('fcntl').F_{kind}, 0, 0, 10, 0)"
    return f"bool(__import__('fcntl').fcntl({fd}, 37, {lock}))"


def is_locked(lab: Any, path: str, call: str) -> bool:
    script = f"import fcntl\ntry: fcntl.{call}(open({path!r}, 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)\nexcept BlockingIOError: print('locked')"
    return bool(lab.run("n1", ["python3", "-Sc", script], 1000, check=True).stdout)


def test_a_flock_through_an_appending_descriptor_outlives_the_guest(lab: Any) -> None:
    script = """
    cd "$(mktemp -d)"; trap 'rm -r "$PWD"' EXIT; exec 9>>lock
    state() { flock -n lock echo free || echo locked; }
    away() { mosrun -N n2 sh -c "test -d /.cell && $1" || echo failed; }
    away 'flock 9'; state; away true; state; away 'flock -n 9'; state; away 'flock -u 9'; state
    away 'flock 9'; exec 9>&-; flock lock echo released
    """
    said = lab.run("n1", script, 1000, check=True)
    assert (said.stdout.split(), said.stderr) == (["locked", "locked", "locked", "free", "released"], "")


def test_a_guest_shares_a_flock_that_its_parent_takes_later(lab: Any) -> None:
    with pair(lab, APPEND) as (p, path):
        for to in ("n2", "home", "n3"):
            p.move(to)
            p.here("fcntl.flock(FD, fcntl.LOCK_EX)")
            assert p.there("__import__('fcntl').flock(FD, 2 | 4)") is None and is_locked(lab, path, "flock"), to
            assert p.there("__import__('fcntl').flock(FD, 8)") is None and not is_locked(lab, path, "flock"), to
        p.end()


@pytest.mark.parametrize("flags", ["os.O_RDWR", APPEND])
def test_an_ofd_lock_belongs_to_parent_and_guest(lab: Any, flags: str) -> None:
    with pair(lab, flags) as (p, path):
        p.move("n2")
        assert p.here(ofd("WRLCK")) and p.there(ofd("UNLCK")) is True and not is_locked(lab, path, "lockf")
        assert p.there(ofd("WRLCK")) is True and p.here(ofd("WRLCK"))
        p.move("n3")
        p.end()
        assert is_locked(lab, path, "lockf")
        assert p.here(ofd("UNLCK")) and not is_locked(lab, path, "lockf")


def test_a_lock_of_the_process_still_ends_with_it(lab: Any) -> None:
    with pair(lab, APPEND) as (p, path):
        p.move("n2")
        assert p.there("__import__('fcntl').lockf(FD, 2)") is None and is_locked(lab, path, "lockf")
        p.end()
        lab.wait_for(lambda: not is_locked(lab, path, "lockf"), "the lock is released")


def test_the_offset_of_an_appending_descriptor_is_handed_back(lab: Any) -> None:
    with pair(lab, "os.O_RDWR | os.O_APPEND", "abcdef") as (p, path):
        p.move("n2")
        assert p.there("os.read(FD, 2)") == b"ab"
        p.move("home")
        assert (p.there("os.read(FD, 1)"), p.here("os.read(FD, 1)")) == (b"c", b"d")
        p.move("n3")
        assert p.there("os.write(FD, b'gh')") == 2
        p.end()
        assert p.here("os.lseek(FD, 0, os.SEEK_CUR)") == 8 and file_text(lab, path) == "abcdefgh"


def test_a_flock_of_a_part_outlives_it(lab: Any) -> None:
    with parent(lab) as s:
        path = f"/tmp/part-lock-{s.pid}"
        s.do(f"import fcntl; fd = os.open({path!r}, {APPEND} | os.O_CREAT)")
        pid = child(lab, s)
        migrate(lab, pid, "n3")
        s.do(f"ask({pid}, '[os.write(fd, b\"part \"), fcntl.flock(fd, fcntl.LOCK_EX)]'); tell({pid}, 'os._exit(0)')")
        assert s.ask(f"wait({pid})") == "status 0" and is_locked(lab, path, "flock")
        s.do("os.write(fd, b'rest'); fcntl.flock(fd, fcntl.LOCK_UN)")
        assert not is_locked(lab, path, "flock") and file_text(lab, path) == "part rest"
        s.do(f"os.unlink({path!r})")
        assert s.end() == 0


@pytest.mark.parametrize(
    ("lock", "call", "places"),
    [("__import__('fcntl').flock(FD, 2)", "flock", ["n2"]), (ofd("WRLCK"), "lockf", ["n2"]), (ofd("WRLCK"), "lockf", ["n2", "home"])],
    ids=["flock", "ofd", "at home"],
)
def test_a_lock_ends_when_all_have_closed_its_file(lab: Any, lock: str, call: str, places: list[str]) -> None:
    with pair(lab, APPEND) as (p, path):
        for to in places:
            p.move(to)
        p.there(lock)
        p.here("os.close(FD)")
        p.there(f"os.close(FD), os.open({path!r}, {APPEND})")
        lab.wait_for(lambda: not is_locked(lab, path, call), "the lock is released")
        p.move("n3")
        assert not is_locked(lab, path, call)
        p.end()


def test_a_lock_lasts_while_anybody_has_its_file(lab: Any) -> None:
    """Each file is kept in another way. The last is not, and shows that all have been checked."""
    script = """
import fcntl, mmap, os, time
def is_locked(name):
    with open(name) as f:
        try: return bool(fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB))
        except BlockingIOError: return True
fds = {name: os.open(name, os.O_RDWR | os.O_CREAT) for name in ("parent", "guest", "child", "mapped", "nobody")}
for fd in fds.values():
    os.ftruncate(fd, 1); fcntl.flock(fd, fcntl.LOCK_EX)
def wait(name):
    while not os.path.exists(name): time.sleep(0.02)
if not (pid := os.fork()):
    wait("moved")
    import ctypes
    assert ctypes.CDLL(None).mmap(None, 1, mmap.PROT_READ, mmap.MAP_PRIVATE, fds["mapped"], 0) != -1
    for name in ("parent", "mapped"): os.close(fds.pop(name))
    os.close(fds.pop("child" if os.fork() else "guest"))
    os.close(fds["nobody"]); wait("end"); os._exit(0)
assert not os.system(f"migrate {pid} n2 > /dev/null")
os.mknod("moved")
for name in list(fds)[1:]: os.close(fds[name])
while is_locked("nobody"): time.sleep(0.02)
print(*filter(is_locked, fds)); os.mknod("end"); os.wait()
"""
    said = lab.run("n1", ["sh", "-c", 'cd "$(mktemp -d)"; timeout 60 python3 -Sc "$0"; rm -r "$PWD"', script], 1000, check=True)
    assert (said.stdout, said.stderr) == ("parent guest child mapped\n", "")


def test_a_part_keeps_a_lock_that_the_rest_has_closed(lab: Any) -> None:
    with servant(lab) as home:
        home.do(f"name = '/tmp/part-lock-%d' % os.getpid(); fds = [os.open(name + c, {APPEND} | os.O_CREAT) for c in 'ab']")
        home.do("fd = fds[0]")
        home.do(CHILD.replace("pass_fds=[fd]", "pass_fds=fds"))
        path, (kept, other), guest = home.ask("name, fds, child.pid")
        migrate(lab, guest, "n2")
        home.ask(f"tell('os.close({other})') or hear()")
        part = home.ask("""tell("os.fork() or os.close(0) or __import__('signal').pause()") or hear()""")
        wait_until_listed(lab, part)
        migrate(lab, part, "n3")
        home.ask(f"tell('os.close({kept})') or hear()")
        home.do("for each in fds: fcntl.flock(each, fcntl.LOCK_EX); os.close(each)")
        lab.wait_for(lambda: not is_locked(lab, f"{path}b", "flock"), "the other lock is released")
        assert is_locked(lab, f"{path}a", "flock")
        home.ask(f"tell('os.kill({part}, 9), os.wait()') or hear()")
        lab.wait_for(lambda: not is_locked(lab, f"{path}a", "flock"), "the part's lock is released")
        home.do("child.stdin.close(); child.wait(); os.unlink(name + 'a'); os.unlink(name + 'b')")
