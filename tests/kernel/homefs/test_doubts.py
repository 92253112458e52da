"""The file server keeps SQLite's connections apart over any number of moves, and reports a lock that another process got in a handover."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator

import pytest

from mig import wire
from mig.homefs.client import pending
from mig.kernel import libc, procfs
from mig.kernel.ready import readable
from tests.support.kernel.homefs_host import Home, Host, home, host, stop
from tests.support.kernel.homefs_locks import eventually

__all__ = ["home", "host"]

pytestmark = pytest.mark.thorough

RESTORED = """
from mig.homefs import ioctls
fcntl.ioctl(os.open(".", os.O_RDONLY), ioctls.HELLO, bytearray(ioctls.ARGUMENTS.pack({flags}, 300)))
first = os.open("db", os.O_RDWR)
say("restored"); sys.stdin.readline()
"""
SECOND = """
os.seteuid(1000)
fcntl.lockf(first, fcntl.LOCK_EX)
say(fails(fcntl.lockf, os.open("db", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB))
"""


@pytest.fixture
def asking() -> Iterator[Home]:
    h = Home(asks=True)
    try:
        yield h
    finally:
        h.end()


def doubts(home: Home) -> list[tuple[str, bool]]:
    """The warnings that the server has sent so far, and whether each makes the result unreliable."""
    said = []
    while readable(home.questions.fileno(), seconds=0):
        said.append(wire.recv(home.questions))
    return [(m["text"], m["unreliable"]) for m in said if m["op"] == "doubt"]


def test_a_connection_from_home_excludes_a_later_one_on_a_second_host_with_the_same_device_number(home: Home, host: Host) -> None:
    home.run('open("db", "wb").write(b"SQLite format 3" + bytes(1)); os.chmod("db", 0o666)')
    original = host.start(RESTORED.format(flags="3"))  # renumbered, from home
    assert original.line() == "restored"
    home.ask("originals?")
    copy = home.host().start(RESTORED.format(flags="0") + SECOND)
    assert copy.line() == "restored"
    original.end()
    copy.go_on()
    assert copy.line() == "EAGAIN"
    copy.end()


@pytest.mark.parametrize(("code", "warnings"), [
    ("sqlite3.connect('db')", 1), ("sqlite3.connect('file:db?mode=ro', uri=True)", 1), ("open(f'/proc/self/fd/{first}')", 0),
])  # fmt: skip
def test_only_sqlites_open_is_a_second_connection_for_a_new_file_server(asking: Home, code: str, warnings: int) -> None:
    asking.run('open("db", "wb").write(b"SQLite format 3" + bytes(1))')
    asking.host().start(RESTORED.format(flags=0) + f"import sqlite3; ioctls.hello('.', 300, 300, restored=True); {code}").end()
    assert ["beside a connection" in text for text, _ in doubts(asking)] == [True] * warnings


@pytest.mark.parametrize("intrudes", [True, False])
def test_a_short_read_lock_during_the_handover_is_reported(asking: Home, intrudes: bool) -> None:
    asking.run('open("file", "wb").write(b"x" * 1000)')
    lock = 'f = open("file", "r+b"); fcntl.lockf(f, fcntl.LOCK_{}, {}, {})\n'
    wait = 'say("done"); sys.stdin.readline()\n'
    original = asking.start(lock.format("EX", 10, 100) + wait + "fcntl.lockf(f, fcntl.LOCK_SH, 9, 101)\n" + wait)
    assert original.line() == "done"
    asking.ask("inherit", pids=[original.pid])
    guest = asking.host().start(lock.format("EX", 10, 100) + wait)
    assert guest.line() == "done"
    original.go_on()
    assert original.line() == "done"
    asking.run(lock.format("SH", 2, 104 if intrudes else 110))
    original.end()
    guest.end()
    asking.run(lock.format("EX", 10, 100))
    asking.ask("arrived")
    assert doubts(asking) == [(f"another process got a part of its write lock on {asking.here}/file during a move", True)] * intrudes


MANY = """
fds = [os.open(str(n), os.O_RDWR | os.O_CREAT) for n in range(70)]
for fd in fds: fcntl.lockf(fd, fcntl.LOCK_EX)
say("held"); sys.stdin.readline()
"""


@pytest.mark.parametrize("floods", [False, True])
def test_many_locked_files_share_a_few_events(asking: Home, floods: bool) -> None:
    """File 40 is the guest's no more, and 41, which has the same event, still is."""
    original = asking.start(MANY)
    assert original.line() == "held"
    asking.ask("inherit", pids=[original.pid])
    events = list(procfs.targets([asking.proc.pid])[asking.proc.pid].values()).count("anon_inode:[perf_event]")
    guest = asking.host().start(MANY.replace("range(70)", "[40]"))
    assert guest.line() == "held"
    guest.end()
    original.end()
    one_ring = "os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])\n"
    asking.run(one_ring + f"for n in [40] * {2000 if floods else 1} + [41]: fcntl.lockf(open(str(n)), fcntl.LOCK_SH)")
    asking.ask("arrived")
    ((text, is_unreliable),) = doubts(asking)
    assert events < 10 * os.sysconf("SC_NPROCESSORS_CONF")
    assert ("may have got a part" if floods else f"a part of its write lock on {asking.here}/41 ") in text and is_unreliable


@pytest.mark.parametrize(("files", "ranges"), [(1, 200), (200, 1)])
def test_the_guests_own_locks_do_not_fill_the_buffer(asking: Home, files: int, ranges: int) -> None:
    hold = f"""
        fds = [os.open(str(n), os.O_RDWR | os.O_CREAT) for n in range({files})]
        [fcntl.lockf(fd, fcntl.LOCK_EX, 2, 3 * n) for fd in fds for n in range({ranges})]
        say("held"); sys.stdin.readline()
        for _ in range(700 * os.cpu_count()): fcntl.lockf(fds[0], fcntl.LOCK_EX, 2)
        say("again"); sys.stdin.readline()
    """
    original = asking.start(hold)
    assert original.line() == "held"
    asking.ask("inherit", pids=[original.pid])
    guest = asking.host().start(hold)
    assert guest.line() == "held"
    stop(original)
    guest.go_on()
    assert guest.line() == "again"
    asking.ask("arrived")
    guest.end()
    assert doubts(asking) == []


def test_an_exit_can_wait_for_requests_that_no_process_waits_for(home: Home, host: Host) -> None:
    """Before Linux 6.16 these include the write-back of a mapping. Here it is the RELEASE that follows munmap(2)."""
    mapper = host.start("""
        open("file", "wb").write(b"x" * 4096)
        c = ctypes.CDLL(None); c.mmap.restype = ctypes.c_void_p
        with open("file", "rb") as f:
            at = c.mmap(None, 4096, mmap.PROT_READ, mmap.MAP_SHARED, f.fileno(), 0)
        say("mapped"); sys.stdin.readline()
        c.munmap(ctypes.c_void_p(at), 4096)
        say("unmapped")
    """)
    assert mapper.line() == "mapped"

    async def drain() -> None:
        draining = asyncio.create_task(pending.drain(device))
        await asyncio.sleep(0)
        assert not draining.done()
        os.kill(home.pid, signal.SIGCONT)
        await draining

    device = libc.identity(f"/proc/{host.pid}/root{host.root}")[0]
    os.kill(home.pid, signal.SIGSTOP)
    try:
        eventually(lambda: {procfs.status(home.pid, tid).fields["State"][0] for tid in procfs.threads(home.pid)}, {"T"})
        mapper.go_on()
        assert mapper.line() == "unmapped"
        asyncio.run(drain())
    finally:
        os.kill(home.pid, signal.SIGCONT)
    mapper.end()


@pytest.mark.parametrize("renumbered", [True, False])
def test_a_second_lock_under_another_device_number_is_reported(asking: Home, renumbered: bool) -> None:
    asking.run('open("db", "wb").write(b"any library"); os.chmod("db", 0o666)')
    again = 'os.seteuid(1000); fcntl.lockf(first, fcntl.LOCK_EX); fcntl.lockf(os.open("db", os.O_RDWR), fcntl.LOCK_EX)'
    asking.host().start(RESTORED.format(flags=3 * renumbered) + again).end()
    assert [("/db twice" in text, unreliable) for text, unreliable in doubts(asking)] == [(True, False)] * renumbered


@pytest.mark.parametrize("from_home", [True, False])
def test_an_open_file_that_gets_another_inode_number_is_reported(asking: Home, from_home: bool) -> None:
    asking.run('for d in "one", "two": os.mkdir(d); libc.mount("tmpfs", d, "tmpfs"); open(f"{d}/file", "w").close()\nopen("db", "w")')
    asking.host().start(RESTORED.format(flags=3 * from_home) + 'os.stat("one/file"); open("two/file")').end()
    said = [(f"{asking.here}/two/file has another inode number" in text, unreliable) for text, unreliable in doubts(asking)]
    assert said == [(True, False)] * from_home
