"""The host's relay repeats that a name is missing and that a code file may be opened, until home or the guest changes that."""

from __future__ import annotations

import mmap
import os
import re
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import (
    APPEARS,
    CHANGES,
    SLOW_INVALIDATIONS,
    put,
)
from tests.support.kernel.homefs_host import BEFORE_LINUX_6_2, SLOW_ENTRIES
from tests.support.kernel.homefs_locks import eventually
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_CREATES_DURING_READ = """
import os
from mig.homefs.operations import Operations
def read(self, r, inner=Operations.read):
    node = self.nodes.get(r.node)
    if node.name == b"news": os.symlink("news", "data", dir_fd=self.nodes.get(node.parent).fd)
    return inner(self, r)
Operations.read = read
"""
"""A change with which home creates a name after the GETATTR that precedes a READ, and before that READ."""


class Guest(RelayedGuest):
    """A guest that can tell whether its host caches a reply."""

    def is_cached(self, name: str, opcode: int) -> bool:
        """Return whether ten reads of ``name`` cost home fewer than three such requests."""
        self.home.requests()
        self.ask(f"[read({name!r}) for _ in range(10)]")
        return self.home.requests()[opcode] < 3

    def cache(self, name: str, opcode: int) -> None:
        until(lambda: self.is_cached(name, opcode))


def _guest(scratch: Path, change: str = "", **options: bool) -> AbstractContextManager[Guest]:
    return Guest.served(scratch, SLOW_INVALIDATIONS + change, **options)


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[Guest]:
    with _guest(tmp_path) as g:
        yield g


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_what_home_changes_is_seen_after_the_barrier(guest: Guest) -> None:
    for opcode, first, cases in ((p.LOOKUP, "there", APPEARS), (p.OPEN, "it.h", CHANGES)):
        for case, (change, expected) in cases.items():
            put((d := guest.here / f"{case}{opcode}") / first, "old")
            guest.cache(f"{d.name}/it.h", opcode)
            change(d)
            assert guest.ask(f"read('{d.name}/it.h')") == expected, (case, opcode)


def test_what_the_guest_changes_is_seen_at_once(guest: Guest) -> None:
    cases = [
        (p.LOOKUP, "open('D/it.h', 'x').close()", ""), (p.LOOKUP, "os.rename('D/there', 'D/it.h')", "old"),
        (p.LOOKUP, "os.rename('elsewhere/file', 'D/it.h')", "moved"), (p.LOOKUP, "os.symlink('there', 'D/it.h')", "old"),
        (p.LOOKUP, "os.link('D/there', 'D/it.h')", "old"), (p.LOOKUP, "os.mkdir('D/it.h')", "EISDIR"),
        (p.LOOKUP, "os.mknod('D/it.h')", ""), (p.LOOKUP, "os.chmod('D', 0)", "EACCES"),
        (p.OPEN, "open('D/it.h', 'w').close()", ""), (p.OPEN, "os.chmod('D/it.h', 0)", "EACCES"),
        (p.OPEN, "os.chmod('D', 0)", "EACCES"), (p.OPEN, "os.unlink('D/it.h')", "ENOENT"),
    ]  # fmt: skip
    put(guest.here / "elsewhere" / "file", "moved")
    for number, (opcode, change, expected) in enumerate(cases):
        put(guest.here / str(number) / ("it.h" if opcode == p.OPEN else "there"), "old")
        guest.cache(f"{number}/it.h", opcode)
        assert guest.ask(f"[{change}, read('D/it.h')][1]".replace("'D", f"'{number}")) == expected, change


def test_a_flag_file_orders_what_home_did_before(guest: Guest) -> None:
    put(guest.here / "d" / "it.h", "old")
    guest.cache("d/it.h", p.OPEN)
    guest.cache("d/data", p.LOOKUP)
    put(guest.here / "d" / "data", "made")
    (guest.here / "d" / "it.h").write_text("new")
    put(guest.here / "d" / "flag", "")
    assert guest.ask("os.access('d/flag', 0), read('d/data'), read('d/it.h')", barrier=False) == [True, "made", "new"]


def test_the_contents_of_a_file_order_what_home_did_before(relay_build: str, tmp_path: Path) -> None:
    with _guest(tmp_path, _CREATES_DURING_READ) as guest:
        put(guest.here / "d" / "news", "made")
        fd = guest.ask("os.open('d/news', os.O_RDWR)")
        guest.cache("d/data", p.LOOKUP)
        assert guest.ask(f"os.read({fd}, 4).decode(), os.path.lexists('d/data')") == ["made", True]


def test_a_store_into_a_mapping_at_home_is_seen(guest: Guest) -> None:
    """inotify reports only the open that precedes it."""
    put(guest.here / "d" / "it.h", "old")
    guest.cache("d/it.h", p.OPEN)
    writer = guest.home.start("""
        m = mmap.mmap(os.open("d/it.h", os.O_RDWR), 3)
        for text in (b"one", b"two"): m[:] = text; say("stored"); sys.stdin.readline()
    """)
    assert (writer.line(), guest.ask("[read('d/it.h') for _ in range(3)]")) == ("stored", ["one"] * 3)
    writer.go_on()
    assert (writer.line(), guest.ask("read('d/it.h')")) == ("stored", "two")
    writer.end()


def test_a_small_file_comes_with_its_open_and_is_revoked_by_a_write(guest: Guest) -> None:
    for name in ("one", "two"):
        put(guest.here / "d" / name, "old")
    assert (guest.ask("read('d/one')"), guest.home.requests()[p.READ]) == ("old", 0)
    fd = guest.ask("os.open('d/two', os.O_RDONLY)")
    with (guest.here / "d" / "two").open("r+") as f:
        f.write("new")
    assert guest.ask(f"os.read({fd}, 9).decode()", barrier=False) == "new"


def test_the_times_of_a_directory_that_was_never_entered_are_current(guest: Guest) -> None:
    (guest.here / "d").mkdir()
    os.utime(guest.here / "d", (1, 1))
    assert guest.ask("os.stat('d').st_mtime") == 1
    (guest.here / "d" / "file").touch()
    assert guest.ask("os.stat('d').st_mtime") > 1


def test_a_mount_at_home_is_seen(guest: Guest) -> None:
    put(guest.here / "d" / "there", "old")
    guest.cache("d/it.h", p.LOOKUP)
    guest.home.run('libc.mount("tmpfs", "d", "tmpfs", 0, "mode=755"); open("d/it.h", "w").write("new")')
    assert guest.ask("read('d/it.h')") == "new"


def _open_at_home(guest: Guest, name: str) -> int:
    """Return the number of the file server's descriptors of ``name`` that can read."""
    count = 0
    for link in Path(f"/proc/{guest.home.pid}/fd").iterdir():
        try:
            count += os.readlink(link).endswith(name) and bool(link.lstat().st_mode & 0o400)
        except FileNotFoundError:
            continue
    return count


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_a_file_that_stays_open_is_opened_at_home(guest: Guest) -> None:
    put(guest.here / "d" / "it.h", "old")
    guest.cache("d/it.h", p.OPEN)
    until(lambda: not _open_at_home(guest, "it.h"))
    fd = guest.ask("os.open('d/it.h', os.O_RDONLY)", barrier=False)
    until(lambda: _open_at_home(guest, "it.h") == 1)
    lease = re.compile(rf"LEASE +ACTIVE +READ +{guest.home.pid} \S+:{(guest.here / 'd' / 'it.h').stat().st_ino} ")
    until(lambda: lease.search(Path("/proc/locks").read_text()), "its lease, without which only the barrier orders the read")
    (guest.here / "d" / "it.h").write_text("new")
    assert guest.ask(f"os.pread({fd}, 9, 0).decode(), os.close({fd})", barrier=False) == ["new", None]
    until(lambda: not _open_at_home(guest, "it.h"))


def test_a_system_header_that_is_open_shows_the_stores_of_a_writer_at_home(guest: Guest) -> None:
    (it := guest.here / "it.h").write_text("old")
    guest.cache("it.h", p.OPEN)
    fd = guest.ask("os.open('it.h', os.O_RDONLY)")
    with it.open("r+") as f, mmap.mmap(f.fileno(), 3) as m:
        for text in ("one", "two", "six"):
            m[:] = text.encode()
            assert guest.ask(f"os.pread({fd}, 3, 0).decode()") == text


@pytest.mark.parametrize("lock", ["flock", "lockf"])
def test_a_lock_on_a_cached_open_excludes_home(guest: Guest, lock: str) -> None:
    probe = f"""
        try: fcntl.{lock}(os.open("d/it.h", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB); say("free")
        except BlockingIOError: say("taken")
    """
    put(guest.here / "d" / "it.h", "old")
    guest.cache("d/it.h", p.OPEN)
    fd = guest.ask(f"(fd := os.open('d/it.h', os.O_RDONLY), fcntl.{lock}(fd, fcntl.LOCK_SH))[0]")
    assert guest.home.run(probe) == "taken"
    guest.ask(f"os.close({fd})")
    eventually(lambda: guest.home.run(probe), "free")


def test_an_unlinked_file_stays_readable(guest: Guest) -> None:
    put(guest.here / "d" / "it.h", "old")
    guest.cache("d/it.h", p.OPEN)
    steps = "fd := os.open('d/it.h', os.O_RDONLY), os.unlink('d/it.h'), os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)"
    assert guest.ask(f"({steps}, os.fstat(fd).st_nlink, os.read(fd, 9).decode())[3:]") == [0, "old"]


def test_cached_opens_are_revoked_when_logging_begins(guest: Guest) -> None:
    put(guest.here / "d" / "it.h", "old")
    guest.cache("d/it.h", p.OPEN)
    guest.home.ask("track files")
    guest.home.requests()
    guest.ask("read('d/it.h')", barrier=False)
    assert guest.home.requests()[p.OPEN] == 1
    guest.cache("d/it.h", p.OPEN)
    guest.cache("d/missing", p.LOOKUP)


def test_nothing_is_cached_without_the_barrier(relay_build: str, tmp_path: Path) -> None:
    """An agent of an older release has none."""
    with _guest(tmp_path, has_barrier=False) as guest:
        guest.ask("[read('missing') for _ in range(10)]", barrier=False)
        assert guest.home.requests()[p.LOOKUP] >= 10


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_a_permitted_access_is_repeated_until_the_permission_is_taken(guest: Guest) -> None:
    changes = {
        "file": lambda d: (d / "it").chmod(0), "directory": lambda d: d.chmod(0), "remove": lambda d: (d / "it").unlink(),
        "link": lambda d: (os.link(d / "it", d / "sub/link"), (d / "sub/link").chmod(0)), "sub": lambda d: (d / "sub").chmod(0),
        "own": lambda d: guest.ask("os.chmod('own/it', 0)"), "owner": lambda d: os.chown(d / "it", 0, 0),
    }  # fmt: skip
    for case, change in changes.items():
        put((d := guest.here / case) / "it", "")
        put(d / "sub" / "other", "")
        name = f"{case}/{'sub' if case == 'sub' else 'it'}"

        def is_cached(name: str = name) -> bool:
            guest.home.requests()
            return guest.ask(f"all([os.access('{name}', os.W_OK) for _ in range(10)])") and guest.home.requests()[p.ACCESS] < 3

        until(is_cached)
        change(d)
        assert not guest.ask(f"os.access('{name}', os.W_OK)"), case


def test_the_end_of_a_directory_costs_no_request(guest: Guest) -> None:
    names = sorted(f"{'long' * 20}{i}" for i in range(1000))
    put(guest.here / "d" / "first", "")
    fd = guest.ask("os.open('d', os.O_RDONLY)")
    guest.home.requests()
    assert guest.ask(f"os.listdir({fd})") == ["first"]
    assert sum(n for op, n in guest.home.requests().items() if op in (p.READDIR, p.READDIRPLUS)) == 1
    for name in names:
        (guest.here / "d" / name).touch()
    assert guest.ask(f"sorted(os.listdir({fd}))") == ["first", *names]


def test_readers_at_home_do_not_revoke_the_opens_of_a_file_that_the_guest_has_open(guest: Guest) -> None:
    """The C library is such a file."""
    put(it := guest.here / "d" / "it.h", "old")
    fd = guest.ask("os.open('d/it.h', os.O_RDONLY)")
    guest.cache("d/it.h", p.OPEN)
    assert it.read_text() == "old" and guest.is_cached("d/it.h", p.OPEN)
    guest.ask(f"os.close({fd})")
    until(lambda: not _open_at_home(guest, "it.h"))
    with it.open("r+b") as f, mmap.mmap(f.fileno(), 3) as mapping:
        mapping[:] = b"new"
        assert guest.ask("read('d/it.h')") == "new"


@pytest.mark.parametrize("stays_open", [True, False])
def test_only_writers_at_home_revoke_the_opens_of_a_system_header(guest: Guest, stays_open: bool) -> None:
    (it := guest.here / "it.h").write_text("old")
    guest.do("os.open('it.h', os.O_PATH)")  # or the kernel may reclaim its inode
    guest.cache("it.h", p.OPEN)
    time.sleep(0.1)  # for the RELEASE
    assert it.read_text() == "old" and guest.is_cached("it.h", p.OPEN)
    with open(os.open(it, os.O_RDWR | os.O_NONBLOCK), "r+b") as f, mmap.mmap(f.fileno(), 3) as mapping:
        mapping[:] = b"new"
        assert not stays_open or guest.ask("read('it.h')") == "new"
    assert guest.ask("read('it.h')") == "new"


def test_a_program_is_opened_without_a_request_until_it_changes(guest: Guest) -> None:
    put(program := guest.here / "d" / "program", "#!/bin/sh\necho old")
    program.chmod(0o755)
    guest.do("def run(): return subprocess.run('d/program', capture_output=True, text=True).stdout")

    def is_cached() -> bool:
        guest.home.requests()
        return guest.ask("[run() for _ in range(10)]") == ["old\n"] * 10 and guest.home.requests()[p.OPEN] < 13  # sh reads it too

    until(is_cached)
    program.chmod(0o644)
    assert guest.ask("fails(run)") == "EACCES"
    put(program, "#!/bin/sh\necho new")
    program.chmod(0o755)
    assert guest.ask("run()") == "new\n"


def test_a_forbidden_directory_is_cached_until_it_is_permitted(guest: Guest) -> None:
    put(guest.here / "d" / "it.h", "old")
    for permit in (lambda: (guest.here / "d").chmod(0o700), lambda: guest.do("os.chmod('d', 0o700)")):
        (guest.here / "d").chmod(0)
        guest.cache("d/it.h", p.LOOKUP)
        assert guest.ask("read('d/it.h')") == "EACCES"
        permit()
        assert guest.ask("read('d/it.h')") == "old"


def test_the_password_file_is_opened_without_a_request_until_it_changes(guest: Guest) -> None:
    (guest.here / "etc").mkdir()
    (passwd := guest.here / "etc" / "passwd").write_text("old")
    guest.cache("etc/passwd", p.OPEN)
    passwd.write_text("new")
    assert guest.ask("read('etc/passwd')") == "new"


def test_a_standard_header_without_a_suffix_is_code(guest: Guest) -> None:
    (guest.here / "include/c++").mkdir(parents=True)
    for name in ("include/vector", "include/c++/12/vector"):
        put(guest.here / name, "old")
    guest.cache("include/c++/12/vector", p.OPEN)
    assert not guest.is_cached("include/vector", p.OPEN)


_LATE_PIN = """
from mig.homefs.channel import Channel
def special(self, op, r, credentials, inner=Channel._special):
    if op != protocol.PIN: inner(self, op, r, credentials)
Channel._special = special
"""
"""A change with which home learns of a cached open only from a request that uses it, as in its first 50 ms."""


@pytest.mark.parametrize("is_read_first", [False, True])
def test_a_mapping_through_a_cached_open_shows_a_write_at_once(relay_build: str, tmp_path: Path, is_read_first: bool) -> None:
    with _guest(tmp_path, _LATE_PIN) as guest:
        put(it := guest.here / "d" / "it.h", "old")
        guest.cache("d/it.h", p.OPEN)
        until(lambda: not _open_at_home(guest, "it.h"))
        guest.do("m = mmap.mmap(os.open('d/it.h', os.O_RDONLY), 3, mmap.MAP_PRIVATE, mmap.PROT_READ); m[0]")
        assert not is_read_first or (it.read_text(), guest.ask("m[:].decode()")) == ("old", "old")
        with it.open("r+b", 0) as f:
            guest.home.pass_barrier()
            f.write(b"new")
            assert guest.ask("m[:].decode()") == "new"


@pytest.mark.parametrize("keeps_mtime", [False, True])
def test_a_program_that_is_overwritten_as_it_starts_is_reported(relay_build: str, tmp_path: Path, keeps_mtime: bool) -> None:
    executes = """
from mig.homefs.special.programs import RunningPrograms
init = RunningPrograms.__init__
RunningPrograms.__init__ = lambda self, *_: init(self, lambda ino, then: then(True), lambda text, **_: logging.error(text))
import logging
"""
    with _guest(tmp_path, _LATE_PIN + executes) as guest:
        put(it := guest.here / "d" / "it.so", "old")
        it.chmod(0o755)
        guest.cache("d/it.so", p.OPEN)
        until(lambda: not _open_at_home(guest, "it.so"))
        guest.do("m = mmap.mmap(os.open('d/it.so', os.O_RDONLY), 3, mmap.MAP_PRIVATE, mmap.PROT_READ); m[0]")
        old = it.stat()
        with it.open("r+b") as f:
            f.write(b"new")
        if keeps_mtime:
            os.utime(it, ns=(old.st_atime_ns, old.st_mtime_ns))
        guest.ask("m[0]")
        assert ("" if keeps_mtime else "it.so was ") + "overwritten while it ran" in guest.home.log.read_text()


@pytest.mark.parametrize("was_file", [True, False])
def test_an_old_host_knows_a_names_new_type_after_the_barrier(relay_build: str, tmp_path: Path, was_file: bool) -> None:
    with _guest(tmp_path, BEFORE_LINUX_6_2) as guest:
        it = guest.here / "it"
        it.touch() if was_file else it.mkdir()
        guest.do("os.stat('it')")
        it.unlink() if was_file else it.rmdir()
        guest.home.pass_barrier()
        put(it / "inside" if was_file else it, "new")
        assert guest.ask("read('it/inside')" if was_file else "open('it', 'r+').read()") == "new"


def test_the_lookup_with_which_libselinux_starts_is_cached(guest: Guest) -> None:
    guest.do(f"sysfs = os.open('{guest.host.root}/sys/fs', os.O_PATH)")

    def is_cached() -> bool:
        guest.home.requests()
        assert guest.ask("[os.access('selinux', 0, dir_fd=sysfs) for _ in range(10)]") == [os.path.exists("/sys/fs/selinux")] * 10
        return guest.home.requests()[p.LOOKUP] < 3

    until(is_cached)


@pytest.mark.parametrize("make", ["os.mkdir({!r})", "os.symlink('target', {!r})"])
def test_a_name_can_be_made_below_a_directory_that_home_has_changed(guest: Guest, make: str) -> None:
    """Linux does not repeat these calls if the lookup of their new name fails with ESTALE."""
    guest.do("os.makedirs('old/sub')")
    (guest.here / "old").rename(guest.here / "new")
    guest.do(make.format("new/sub/renamed"))
    (guest.here / "new").chmod(0o700)
    guest.do(make.format("new/sub/closed"))
    guest.do("top = os.getcwd(); os.chdir('new/sub')")
    (guest.here / "new").chmod(0o755)
    guest.do(f"time.sleep(4); {make.format('relative')}; os.chdir(top)")
    assert sorted(os.listdir(guest.here / "new" / "sub")) == ["closed", "relative", "renamed"]


def test_a_name_can_be_made_below_a_directory_that_the_guest_has_just_closed_to_others(tmp_path: Path) -> None:
    with Guest.served(tmp_path, SLOW_ENTRIES.format(seconds=0.2)) as guest:
        guest.do("os.makedirs('d/sub'); os.chmod('d', 0o700); os.mkdir('d/sub/new')")
        assert (guest.here / "d" / "sub" / "new").is_dir()
