"""What home and a guest agree on through a file: whatever one has written, the other reads from then on."""

from __future__ import annotations

import contextlib
import os

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.kernel.request_counts import CountingHome

__all__ = ["home", "host"]

OPEN = {"read": 'fd = os.open("file", os.O_RDONLY)', "write": 'fd = os.open("file", os.O_RDWR)'}


@pytest.mark.parametrize("how", OPEN)
@pytest.mark.parametrize("before", [False, True])
def test_each_write_at_home_is_seen_at_once(home: Home, host: Host, how: str, before: bool) -> None:
    """``before``: home has the file open for writing when the guest opens it."""
    home.run('open("file", "w").write("00000")')
    writer = home.start("""
        w = os.open("file", os.O_RDWR) if sys.stdin.readline() == "now\\n" else None
        say("ready"); sys.stdin.readline()
        if w is None: w = os.open("file", os.O_RDWR)
        for i in range(1, 40):
            os.pwrite(w, b"%05d" % i, 0); say(i); sys.stdin.readline()
    """)
    assert writer.stdin is not None
    writer.stdin.write("now\n" if before else "later\n")
    writer.stdin.flush()
    assert writer.line() == "ready"
    guest = host.start(f"""
        {OPEN[how]}
        assert os.pread(fd, 5, 0) == b"00000"; say("ready")
        for line in sys.stdin:
            if line == "\\n": break
            say(int(os.pread(fd, 5, 0)))
    """)
    assert guest.stdin is not None and guest.line() == "ready"
    writer.go_on()
    for i in range(1, 40):
        assert writer.line() == str(i)
        guest.stdin.write(f"{i}\n")
        guest.stdin.flush()
        assert guest.line() == str(i)
        writer.go_on()
    writer.end()
    guest.end()


def test_a_new_size_is_seen_at_once(home: Home, host: Host) -> None:
    home.run('open("file", "w").write("short")')
    guest = host.start("""
        fd = os.open("file", os.O_RDONLY); assert os.read(fd, 100) == b"short"
        say("read"); sys.stdin.readline()
        assert os.fstat(fd).st_size == 11 and os.pread(fd, 100, 0) == b"much longer"
        say("read"); sys.stdin.readline()
        assert os.fstat(fd).st_size == 0 and os.pread(fd, 100, 0) == b""
    """)
    assert guest.line() == "read"
    home.run('open("file", "w").write("much longer")')
    guest.go_on()
    assert guest.line() == "read"
    home.run('os.truncate("file", 0)')
    guest.end()


def test_what_the_guest_wrote_into_mapped_memory_is_in_the_file_when_home_opens_it(home: Home, host: Host) -> None:
    guest = host.start("""
        f = open("file", "w+b"); f.truncate(8192); m = mmap.mmap(f.fileno(), 8192)
        m[5000:5005] = b"hello"; say("written"); sys.stdin.readline()
    """)
    assert guest.line() == "written"
    home.run('assert open("file", "rb").read()[5000:5005] == b"hello"')
    guest.end()


def test_home_opens_without_waiting_in_any_way(home: Home, host: Host) -> None:
    """Backups and searches open with O_NONBLOCK, which a write lease would refuse them."""
    guest = host.start('f = open("file", "w"); f.write("x"); f.flush(); say("open"); sys.stdin.readline()')
    assert guest.line() == "open"
    home.run("""
        for i in range(20):
            fd = os.open("file", os.O_RDONLY | os.O_NONBLOCK); assert os.read(fd, 1) == b"x"; os.close(fd)
    """)
    guest.end()


def test_two_guests_of_one_home(home: Home, host: Host) -> None:
    """Each has a file server of its own."""
    other = Home(here=home.here)
    try:
        there = other.host()
        count = """
            fd = os.open("count", os.O_RDWR | os.O_CREAT)
            for i in range(60):
                fcntl.lockf(fd, fcntl.LOCK_EX)
                n = int(os.pread(fd, 9, 0) or b"0"); os.pwrite(fd, b"%d" % (n + 1), 0)
                fcntl.lockf(fd, fcntl.LOCK_UN)
        """
        runs = [place.start(count) for place in (host, there, home)]
        for s in runs:
            s.end()
        assert home.run('print(open("count").read())') == "180"
    finally:
        other.end()


def test_what_only_the_guest_uses_is_kept() -> None:
    """Reading again fetches no data.  The server must not take the descriptor of its own fanotify event for another user of the file."""
    with contextlib.ExitStack() as stack:
        home = CountingHome()
        stack.callback(home.end)
        home.run('for i in range(100): open(str(i), "wb").write(b"x" * 100000)')
        guest = home.host().start("""
            for i in range(100):
                fds = [os.open(str(i), os.O_RDWR), os.open(str(i), os.O_RDONLY)]
                for fd in fds: assert len(os.pread(fd, 100000, 0)) == 100000
                os.splice(fd, os.pipe()[1], 5000, 40000)  # the kernel cannot reclaim pages that are in a pipe
                say("read"); sys.stdin.readline()
                for fd in fds: assert os.pread(fd, 5000, 40000) == b"x" * 5000
                say("again"); sys.stdin.readline()
        """)
        reads = []
        for step in ["read", "again"] * 100:
            assert guest.line() == step
            reads.append(bool(home.requests()[p.READ]))
            guest.go_on()
        guest.end()
        assert reads == [True, False] * 100


def test_home_opens_for_writing_with_o_nonblock_what_the_guest_reads(home: Home, host: Host) -> None:
    """As truncate(1) does; a read lease alone fails it with EWOULDBLOCK."""
    system = [os.path.relpath(f"/usr/src/{name}", home.here) for name in ("log", "users", "users.h")]
    names = ["file", *system, "users.so.1", "users.pyc"]
    home.run(f"""
        libc.mount("tmpfs", "/usr/src", "tmpfs", 0, "")
        for name in {names}: open(name, "w").write("old text")
        for name in {names[2:]}: os.chown(name, 1000, 1000); os.utime(name, (1, 1))
    """)
    guest = host.start(f"""
        def read(): return {{os.pread(fd, 100, 0).decode() for fd in fds}}
        fds = [os.open(name, os.O_RDONLY) for name in {names}]; say(read()); sys.stdin.readline()
        assert read() == {{"new text"}}
    """)
    try:
        assert guest.line() == "{'old text'}"
        home.run(f'for name in {names}: os.write(os.open(name, os.O_WRONLY | os.O_NONBLOCK), b"new")')
    finally:
        guest.end()


@pytest.mark.parametrize("flags", ["O_RDONLY", "O_RDWR", pytest.param("O_RDONLY O_RDONLY O_WRONLY", marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_home_opens_with_o_nonblock_while_the_guest_opens_and_closes(home: Home, host: Host, flags: str) -> None:
    """No lease may exist, however briefly, unless the writer's permission event ends it."""
    home.run('open("file", "w").close()')
    writer = home.start("""
        import select
        say("ready"); failures = 0
        while not select.select([0], [], [], 0.0002)[0]:
            try: os.close(os.open("file", os.O_WRONLY | os.O_NONBLOCK))
            except BlockingIOError: failures += 1
        say(failures)
    """)
    try:
        assert writer.line() == "ready"
        host.run(f"""
            for i in range(400):
                for fd in [os.open("file", getattr(os, name)) for name in {flags.split()}]: os.close(fd)
        """)
    finally:
        failures = writer.communicate()[0]
    assert failures == "0\n"


@pytest.mark.thorough
@pytest.mark.parametrize("own_change", ["pass", "os.pwrite(fd, b'a', 0)", "os.posix_fallocate(fd, 0, 3)"])
def test_a_file_can_be_mapped_up_to_the_size_that_fstat_reports(home: Home, host: Host, own_change: str) -> None:
    """Home's opens cause invalidations, which overlap the guest's GETATTR.  SQLite's WAL index is extended and mapped like this."""
    extender = home.start("""
        while name := sys.stdin.readline().strip():
            for i in range(4):
                fd = os.open(name, os.O_RDWR)
                if i == 1: os.pwrite(fd, b"x", 32767)
                os.close(fd)
    """)
    statuses = host.run(f"""
        out, c, statuses = os.open("/proc/{extender.pid}/fd/0", os.O_WRONLY), ctypes.CDLL(None), set()
        c.mmap.restype = ctypes.c_void_p  # the module mmap would call fstat again
        for i in range(200):
            if not (pid := os.fork()):
                fd = os.open(str(i), os.O_RDWR | os.O_CREAT); os.ftruncate(fd, 3)
                os.write(out, b"%d\\n" % i)
                while os.fstat(fd).st_size < 32768: {own_change}
                os._exit(ctypes.string_at(c.mmap(None, 32768, 1, mmap.MAP_SHARED, fd, 0) + 32766, 2) != b"\\0x")
            statuses.add(os.waitpid(pid, 0)[1])
        say(statuses)
    """)
    extender.end()
    assert statuses == "{0}"


@pytest.mark.thorough
def test_a_writer_reads_all_that_another_has_appended_under_their_lock(home: Home, host: Host) -> None:
    """A third process's opens cause invalidations, which overlap the GETATTR before the read."""
    home.run('open("file", "w").close()')
    opener = home.start("""
        import select
        while not select.select([0], [], [], 0.0005)[0]: os.close(os.open("file", os.O_RDWR))
    """)
    append = """
        fd = os.open("file", os.O_RDWR); say("open"); sys.stdin.readline()
        for i in range(200):
            fcntl.lockf(fd, fcntl.LOCK_EX)
            os.pwrite(fd, b"x", len(os.pread(fd, 4096, 0)))
            fcntl.lockf(fd, fcntl.LOCK_UN)
            time.sleep(0.001)
    """
    writers = [place.start(append) for place in (host, home)]
    assert [w.line() for w in writers] == ["open", "open"]
    for w in writers:
        w.go_on()
    for s in (*writers, opener):
        s.end()
    assert home.run('print(os.path.getsize("file"))') == "400"
