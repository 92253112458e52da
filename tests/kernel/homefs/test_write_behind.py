"""The host's relay acknowledges delegated writes, closes and lock requests before home has executed them."""

from __future__ import annotations

import errno
import fcntl
import itertools
import os
import signal
import subprocess
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs import protocol as p
from mig.homefs.coherence import space_reserve
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.kernel.request_counts import ANSWERED
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_FAILS_AT_HOME = """
import errno, os
from mig.homefs.handles import HandleTable
def write(self, number, data, offset, inner=HandleTable.write):
    if b"bad" in bytes(data): raise OSError(errno.EIO, os.strerror(errno.EIO))
    return inner(self, number, data, offset)
HandleTable.write = write
"""
_IMPATIENT = """
from mig.homefs.coherence.contents import SharingTracker
SharingTracker._drop = lambda self, blocked, go_on: (self._revoke(blocked.file.key, lambda: None), go_on())
"""
"""A change with which a program at home does not wait for the host, as after a long outage."""
_FORGIVING = "from mig.homefs.coherence import file_state; file_state.LATELY_S = 0\n"
"""A change with which a file is delegated again as soon as home has closed it."""
_CHMOD_DURING_LOOKUP = """
import os, time
from mig.homefs.coherence import event_thread
from mig.homefs.nodes import NodeTable
from mig.kernel import syscalls
event_thread.BETWEEN_S = 3600
def lookup(self, parent, name, inner=NodeTable.lookup, **options):
    if any(node.name == name == b"it" and node.handles for node in self.by_id.values()):
        with syscalls.as_root(): os.chmod(name, 0o444, dir_fd=self.get(parent).fd)
        time.sleep(0.05)
    return inner(self, parent, name, **options)
NodeTable.lookup = lookup
"""
"""A change with which home changes the mode of the open file ``it`` during its lookup, and nothing reads that event before the reply."""
_FILL = """
def fill(fd, size):
    done = 0
    try:
        while True: done += os.write(fd, b"x" * size)
    except OSError as e: return done, errno.errorcode[e.errno]
"""


@pytest.fixture(scope="module")
def shared_guest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path_factory.mktemp("home"), writes_behind=True) as g:
        yield g


@pytest.fixture
def guest(shared_guest: RelayedGuest) -> Iterator[RelayedGuest]:
    """The guest that most tests share.  Each starts without the files of the previous one."""
    yield shared_guest
    shared_guest.do("os.closerange(3, 100)\nfor name in set(os.listdir()) - {'log', 'small'}: os.unlink(name)")


@pytest.fixture
def own_guest(relay_build: str, tmp_path: Path) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path, writes_behind=True) as g:
        yield g


def waits(guest: RelayedGuest, statements: str, opcode: int) -> int:
    """Execute ``statements`` in the guest, and return how often it waited for home's reply to ``opcode``."""
    guest.home.requests()
    guest.do(f"{statements}\nos.statvfs('.')")
    return guest.home.requests()[opcode]


def open_on_full_disk(guest: RelayedGuest, free: int) -> Path:
    """Open a file as ``log`` in the guest, fill its disk until only the reserve and ``free`` bytes are left, and return its path."""
    small, capacity = guest.here / "small", 2 * space_reserve.MIN_FREE
    mount = ["mount", "-o", f"remount,size={capacity}", f"{guest.home.here}/small"]
    subprocess.run(["nsenter", "-t", str(guest.home.pid), "-m", *mount], check=True)
    guest.do("log = os.open('small/out', os.O_WRONLY | os.O_CREAT)")
    with open(small / "rival", "wb") as rival:
        os.posix_fallocate(rival.fileno(), 0, capacity - space_reserve.SIZE - free)
    assert os.statvfs(small).f_bavail * 4096 == free
    return small / "out"


def is_locked(fd: int, start: int) -> bool:
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, start)
    except BlockingIOError:
        return True
    fcntl.lockf(fd, fcntl.LOCK_UN, 1, start)
    return False


def test_writes_and_closes_do_not_wait_for_home(guest: RelayedGuest) -> None:
    guest.do("log = os.open('out', os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.statvfs('.')")
    guest.home.requests()
    os.kill(guest.home.pid, signal.SIGSTOP)
    try:
        guest.do("for n in range(50): os.write(log, b'%d ' % n)\nos.close(log)", barrier=False)
    finally:
        os.kill(guest.home.pid, signal.SIGCONT)
    guest.do("os.statvfs('.')")
    assert (guest.here / "out").read_text().split() == [str(n) for n in range(50)]
    seen = guest.home.requests()
    assert (seen[p.WRITE], seen[p.FLUSH], seen[p.RELEASE | ANSWERED]) == (0, 0, 1)


def test_a_close_does_not_wait_after_an_invalidation_unless_it_frees_a_lock(own_guest: RelayedGuest) -> None:
    """``cp -a`` sets an ACL before it closes each file, upon which home invalidates the mode."""
    guest = own_guest
    guest.do("""
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", tag, bits, 2**32 - 1) for tag, bits in ((1, 7), (4, 0), (32, 0)))
        def copy(name):
            os.write(fd := os.open(name, os.O_WRONLY | os.O_CREAT), b"x")
            os.setxattr(fd, "system.posix_acl_access", acl)
            return fd
    """)
    assert not waits(guest, "for n in range(10): os.close(copy(f'f{n}'))", p.FLUSH)
    assert guest.ask("os.stat('f9').st_mode & 0o777, read('f9')") == [0o700, "x"]
    guest.do("fcntl.lockf(fd := copy('locked'), fcntl.LOCK_EX)")
    with open(guest.here / "locked", "r+b") as at_home:
        assert is_locked(at_home.fileno(), 0)
        guest.do("os.close(os.dup(fd))")
        assert not is_locked(at_home.fileno(), 0)


@both_builds
def test_random_writes_to_several_files_arrive_in_order(own_guest: RelayedGuest) -> None:
    guest = own_guest
    guest.do("""
        import random, zlib
        chance, models = random.Random(1), [bytearray() for _ in range(3)]
        fds = [os.open(f"file{n}", os.O_RDWR | os.O_CREAT) for n in range(3)]
        for _ in range(500):
            model, fd = chance.choice(list(zip(models, fds)))
            at = chance.choice([len(model), chance.randrange(len(model) + 9000)]) % (4 << 20)
            data = chance.randbytes(chance.choice([1, 1, 100, 100, 5000, 5000, 200_000, 1_500_000][: chance.choice([6] * 9 + [8])]))
            model.extend(bytes(max(0, at - len(model))))
            model[at : at + len(data)] = data
            assert os.pwrite(fd, data, at) == len(data)
            match chance.randrange(40):
                case 3: fcntl.lockf(fd, fcntl.LOCK_EX); fcntl.lockf(fd, fcntl.LOCK_UN)
                case 0: os.ftruncate(fd, at); del model[at:]
                case 1: assert os.fstat(fd).st_size == len(model)
                case 2: assert os.pread(fd, 9000, at // 2) == model[at // 2 :][:9000]
    """)
    sums = guest.ask("[zlib.crc32(m) for m in models]")
    assert [zlib.crc32((guest.here / f"file{n}").read_bytes()) for n in range(3)] == sums
    assert guest.home.requests()[p.WRITE | ANSWERED] > 50


def test_an_open_at_home_sees_all_acknowledged_writes(guest: RelayedGuest) -> None:
    guest.do("log = os.open('out', os.O_WRONLY | os.O_CREAT)")
    for n in range(1, 30):
        guest.do("os.write(log, b'x'); os.write(log, b'x')")
        assert (guest.here / "out").read_text() == "xx" * n
    assert guest.home.requests()[p.WRITE | ANSWERED]


def test_writes_wait_while_home_has_the_file_open_for_writing(guest: RelayedGuest) -> None:
    guest.do("log = os.open('out', os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.write(log, b'x')")
    with open(guest.here / "out", "a"):
        assert waits(guest, "for _ in range(10): os.write(log, b'x')", p.WRITE) == 10


def test_synchronous_writes_and_fsync_wait(guest: RelayedGuest) -> None:
    guest.do("plain, sync = (os.open(f'out{flag}', os.O_WRONLY | os.O_CREAT | flag) for flag in (0, os.O_DSYNC))")
    assert waits(guest, "for _ in range(10): os.write(sync, b'x')", p.WRITE) == 10
    for n in range(1, 10):
        guest.do("os.write(plain, b'x'); os.fsync(plain)")
        assert (guest.here / "out0").stat().st_size == n
    assert guest.home.requests()[p.FSYNC] == 9


@pytest.mark.parametrize("options", [{"writes_behind": False}, {"writes_behind": True, "has_barrier": False}])
def test_writes_wait_without_both_barriers(relay_build: str, tmp_path: Path, options: dict[str, bool]) -> None:
    with RelayedGuest.served(tmp_path, **options) as guest:
        guest.do("log = os.open('out', os.O_WRONLY | os.O_CREAT)", barrier=False)
        guest.do("for _ in range(10): os.write(log, b'x')", barrier=False)
        assert guest.home.requests()[p.WRITE] == 10


@pytest.mark.parametrize("size", [10_000, 1 << 20])
def test_a_full_disk_is_the_error_of_a_write_and_loses_nothing(own_guest: RelayedGuest, size: int) -> None:
    out = open_on_full_disk(own_guest, free := 3 << 19)
    own_guest.do(_FILL)
    assert own_guest.ask(f"fill(log, {size})") == [free + space_reserve.SIZE, "ENOSPC"]
    assert out.read_bytes() == b"x" * (free + space_reserve.SIZE)
    assert bool(own_guest.home.requests()[p.WRITE | ANSWERED]) == (size < 1 << 20)


def test_scattered_writes_survive_a_disk_that_another_process_has_filled(own_guest: RelayedGuest) -> None:
    out = open_on_full_disk(own_guest, 0)
    own_guest.do("""
        done = []
        try:
            while os.pwrite(log, b"xx", at := len(done) * 16384 + 4095) == 2: done.append(at)
        except OSError as e: assert e.errno == errno.ENOSPC
    """)
    data, done = out.read_bytes(), own_guest.ask("done")
    assert len(done) == space_reserve.SIZE // 8192 and all(data[at : at + 2] == b"xx" for at in done)


def test_the_reserve_yields_to_other_requests(own_guest: RelayedGuest) -> None:
    open_on_full_disk(own_guest, 0)
    own_guest.do(f"os.posix_fallocate(log, 0, {space_reserve.SIZE})")
    assert own_guest.ask(f"fails(os.pwrite, log, b'x', {space_reserve.SIZE})") == "ENOSPC"


def test_nothing_follows_an_acknowledged_write_that_fails(relay_build: str, tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _FAILS_AT_HOME, writes_behind=True) as guest:
        guest.do("log = os.open('out', os.O_WRONLY | os.O_CREAT)")
        error = guest.ask("os.write(log, b'bad') and fails(os.rename, 'out', 'saved')")
        assert getattr(errno, error) in (errno.ENOTCONN, errno.ECONNABORTED)
        assert (guest.here / "out").read_text() == "" and not (guest.here / "saved").exists()


def test_the_times_and_mode_of_a_new_file_do_not_wait_for_home(guest: RelayedGuest) -> None:
    make = """
for n in range(20):
    fd = os.open(str(n), os.O_WRONLY | os.O_CREAT | os.O_TRUNC); os.write(fd, b"x" * n); os.utime(fd, (n, n)); os.chmod(fd, 0o400 + n)
    assert os.lseek(fd, 0, os.SEEK_CUR) == n and (n % 2 or (os.fstat(fd).st_mtime, os.fstat(fd).st_size) == (n, n))
    os.close(fd)"""
    assert waits(guest, make, p.SETATTR) < 20
    expected = [[n, n, 0o100400 + n] for n in range(20)]
    assert [[(st := (guest.here / str(n)).stat()).st_size, st.st_mtime, st.st_mode] for n in range(20)] == expected
    assert guest.ask("[[(st := os.stat(str(n))).st_size, st.st_mtime, st.st_mode] for n in range(20)]") == expected


def test_changes_of_a_new_files_attributes_in_a_row_are_merged(own_guest: RelayedGuest) -> None:
    steps = ["utime(fd, (5, 6))", "utime(fd)", "chmod(fd, 0o400)", "chmod(fd, 0o751)", "chown(fd, -1, 1000)", "write(fd, b'x')"]
    make = "".join(
        f"fd = os.open(f'{{where}}{n}', os.O_WRONLY | os.O_CREAT, 0o600); os.{'; os.'.join(order)}; os.close(fd)\n"
        for n, order in enumerate(itertools.permutations(steps, 3))
    )
    own_guest.do(f"where = 'guest'\n{make}os.statvfs('.')")
    seen = own_guest.home.requests()
    assert seen[p.SETATTR] + seen[p.SETATTR | ANSWERED] < 3 * 120 - make.count("write")
    exec(make, {"os": os, "where": own_guest.here / "home"})

    def states(where: str) -> list[tuple[float, ...]]:
        found = (os.stat(own_guest.here / f"{where}{n}") for n in range(120))
        return [(st.st_mode, st.st_size, min(st.st_atime, 9), min(st.st_mtime, 9)) for st in found]

    assert states("guest") == states("home")


def test_a_chown_that_changes_nothing_does_not_wait_for_home(guest: RelayedGuest) -> None:
    make = """
for n in range(20):
    fd = os.open(str(n), os.O_WRONLY | os.O_CREAT); os.write(fd, b"x"); os.chown(fd, -1, 1000); os.chown(fd, 1000, -1); os.close(fd)"""
    assert waits(guest, make, p.SETATTR) < 20
    for ids in ("0, -1", "-1, 0"):
        guest.do(f"fd = os.open('{ids}', os.O_WRONLY | os.O_CREAT)\ntry: os.chown(fd, {ids}); got = 0\nexcept OSError as e: got = e.errno")
        assert guest.ask("errno.errorcode.get(got)") == "EPERM"


@pytest.mark.parametrize(
    "between",
    [
        "os.link('new', 'link'); os.unlink('new')", "os.write(fd, bytes(1 << 20))", "os.posix_fallocate(fd, 0, 9000)",
        "os.copy_file_range(os.open('log', os.O_RDONLY), fd, 9)", "os.ftruncate(fd, 9000)",
        "other = os.open('new', os.O_RDWR); os.ftruncate(other, 9000); m = mmap.mmap(other, 0); m[8999] = 7",
    ],
)  # fmt: skip
def test_new_times_keep_the_size_and_links_of_a_file(guest: RelayedGuest, between: str) -> None:
    """AT_STATX_DONT_SYNC shows what the host's kernel has taken from the reply."""
    guest.do(f"""
        fd = os.open('new', os.O_WRONLY | os.O_CREAT); os.write(fd, b'data'); {between}; os.utime(fd, (1, 1))
        assert not ctypes.CDLL(None).statx(fd, b'', 0x5000, 0x7FF, kept := ctypes.create_string_buffer(256))
        assert struct.unpack_from('=16xI20xQ', kept) == ((st := os.fstat(fd)).st_nlink, st.st_size)
        assert 'm' not in globals() or m[8999] == 7 and not globals().pop('m').close()
    """)


def test_new_times_fail_as_at_home_once_the_file_is_anothers(guest: RelayedGuest) -> None:
    guest.do("fd = os.open('new', os.O_WRONLY | os.O_CREAT); os.write(fd, b'x'); os.utime(fd, (1, 1)); os.statvfs('.')")
    os.chown(guest.here / "new", 0, 0)
    assert guest.ask("fails(os.utime, fd, (2, 2))") == "EPERM"


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR])
def test_a_stat_after_a_read_does_not_wait_and_shows_the_new_atime(guest: RelayedGuest, flags: int) -> None:
    for n in range(20):
        (guest.here / str(n)).write_text("data")
        os.utime(guest.here / str(n), (1, 2))
        os.chown(guest.here / str(n), 1000, 1000)
    guest.do(f"def read_and_stat(name):\n os.read(fd := os.open(name, {flags}), 4); return os.fstat(fd).st_atime_ns")
    assert waits(guest, "seen = [read_and_stat(str(n)) for n in range(20)]", p.GETATTR) < 15
    assert guest.ask("seen") == [(guest.here / str(n)).stat().st_atime_ns for n in range(20)]


@both_builds
def test_attributes_that_came_with_a_read_do_not_hide_a_change(own_guest: RelayedGuest) -> None:
    changes = [
        "os.chmod(F, 0o600)", "os.utime(F, (5, 5))", "os.truncate(F, 1)", "os.link(F, F + 'link')", "os.rename(F, F + 'new')",
        "os.unlink(F)", "os.close(os.open(F, os.O_WRONLY | os.O_TRUNC))", "os.setxattr(F, 'user.a', b'b')",
        "os.pwrite(w := os.open(F, os.O_WRONLY), b'more', 9); os.close(w)",
    ]  # fmt: skip
    for n, (change, by_guest) in enumerate(itertools.product(changes, (True, False))):
        (path := own_guest.here / str(n)).write_text("data")
        os.chown(path, 1000, 1000)
        at_home = os.open(path, os.O_PATH)
        own_guest.do(f"os.read(fd := os.open('{n}', os.O_RDONLY), 4)")
        own_guest.do(f"F = '{n}'; {change}") if by_guest else exec(change, {"os": os, "F": str(path)})
        seen, st = own_guest.ask("[*(st := os.fstat(fd))[3:7], st.st_mode, st.st_mtime_ns, st.st_ctime_ns]"), os.fstat(at_home)
        os.close(at_home)
        assert seen == [*st[3:7], st.st_mode, st.st_mtime_ns, st.st_ctime_ns], (change, by_guest)


def test_attributes_that_came_with_an_open_are_revoked_although_a_lookup_has_seen_the_change(relay_build: str, tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _CHMOD_DURING_LOOKUP, writes_behind=True) as guest:
        guest.do("os.mkdir('d')")
        (guest.here / "d/it").write_text("data")
        guest.do("fd = os.open('d/it', os.O_RDONLY); fails(os.symlink, 'x', 'd/it'); os.read(fd, 4)")
        assert guest.ask("os.fstat(fd).st_mode & 0o777") == 0o444


def test_attributes_that_came_with_a_listing_do_not_hide_a_change(guest: RelayedGuest) -> None:
    for change in (lambda: guest.do("os.mknod('d/own')"), (guest.here / "d/home").touch, lambda: guest.do("os.unlink('d/own')")):
        guest.do("os.makedirs('d', exist_ok=True); os.utime('d', (1, 1)); os.listdir('d')")
        change()
        assert guest.ask("os.stat('d').st_mtime_ns") == (guest.here / "d").stat().st_mtime_ns
    guest.do("os.unlink('d/home'); os.rmdir('d')")


# -- locks ---------------------------------------------------------------------------------------------------------------------------

_LOCKS = "for _ in range(20): fcntl.lockf(db, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 5); fcntl.lockf(db, fcntl.LOCK_UN, 1, 5)"


def delegate_locks(guest: RelayedGuest, then: str = "") -> None:
    """Open ``db`` in the guest, and lock it until the relay answers that.  ``then`` is executed right after the last attempt."""
    guest.do("db = os.open('db', os.O_RDWR | os.O_CREAT)")
    until(lambda: waits(guest, f"{_LOCKS}\n{then}", p.SETLK) < 10)


def test_home_finds_exactly_the_locks_that_the_guest_holds(guest: RelayedGuest) -> None:
    requests = [(fcntl.LOCK_SH, 4, 10), (fcntl.LOCK_EX, 1, 12), (fcntl.LOCK_UN, 1, 11)]
    delegate_locks(guest, f"for request in {requests}: fcntl.lockf(db, *request)")
    with open(guest.here / "db", "r+") as db:
        assert [start for start in range(20) if is_locked(db.fileno(), start)] == [10, 12, 13]
        fcntl.lockf(db, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 10)
        fcntl.lockf(db, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 5)
        assert guest.ask("fails(fcntl.lockf, db, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 5)") == "EAGAIN"


def test_another_process_of_the_guest_finds_exactly_its_locks(guest: RelayedGuest) -> None:
    rival = """
fcntl.lockf(db, fcntl.LOCK_EX, 1, 7)
if not (pid := os.fork()):
    fcntl.lockf(db, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 5)
    os._exit(fails(fcntl.lockf, db, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 7) != "EAGAIN")
assert os.waitpid(pid, 0)[1] == 0"""
    delegate_locks(guest, rival)


def test_a_close_releases_delegated_locks(guest: RelayedGuest) -> None:
    delegate_locks(guest, "fcntl.lockf(db, fcntl.LOCK_EX); os.close(os.dup(db))")
    with open(guest.here / "db", "r+") as db:
        assert not is_locked(db.fileno(), 0)


def test_an_unused_delegation_is_returned(guest: RelayedGuest) -> None:
    delegate_locks(guest)
    inode = f":{(guest.here / 'db').stat().st_ino} "
    until(lambda: inode not in Path("/proc/locks").read_text())


@pytest.mark.parametrize("change", ["", _IMPATIENT], ids=["recalled", "not waited for"])
def test_a_counter_under_a_lock_loses_nothing(relay_build: str, tmp_path: Path, change: str) -> None:
    add = "fcntl.lockf(db, fcntl.LOCK_EX); size = os.fstat(db).st_size; os.pwrite(db, b'x', size); fcntl.lockf(db, fcntl.LOCK_UN)"
    with RelayedGuest.served(tmp_path, change + _FORGIVING, writes_behind=True) as guest:
        delegate_locks(guest)
        guest.do("import threading; added, ends = 0, False")
        guest.do(f"def add():\n global added\n while not ends: {add}; added += 1; time.sleep(1e-4)")
        guest.do("(adder := threading.Thread(target=add)).start()")
        for _ in range(30):
            with open(guest.here / "db", "r+b", buffering=0) as db:
                fcntl.lockf(db, fcntl.LOCK_EX)
                os.pwrite(db.fileno(), b"x", os.fstat(db.fileno()).st_size)
            guest.do("seen = added\nwhile added < seen + 3 and adder.is_alive(): time.sleep(0.001)")
        assert guest.ask("adder.is_alive()")
        guest.do("ends = True; adder.join()")
        assert guest.ask("os.fstat(db).st_size - added") == 30
        assert guest.home.requests()[p.SETLKW | ANSWERED]


def test_a_lock_on_one_file_does_not_send_the_closes_of_others_home(guest: RelayedGuest) -> None:
    guest.do("import fcntl; fcntl.lockf(os.open('locked', os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)")
    assert not waits(guest, "os.close(os.open('other', os.O_WRONLY | os.O_CREAT))", p.FLUSH | ANSWERED)


@pytest.mark.parametrize(("flag", "sizes"), [(os.O_APPEND, range(20)), (os.O_TRUNC, [0] * 20)])
def test_a_stat_after_an_open_for_writing_does_not_wait(guest: RelayedGuest, flag: int, sizes: list[int]) -> None:
    reopens = f"""
for size in {sizes}:
    fd = os.open('out', os.O_WRONLY | os.O_CREAT | {flag})
    assert os.fstat(fd).st_size == size
    os.write(fd, b'x'), os.close(fd)
os.unlink('out')"""
    until(lambda: waits(guest, reopens, p.GETATTR) < 10)


def test_a_stat_after_a_commit_does_not_wait_and_hides_no_later_change(guest: RelayedGuest) -> None:
    guest.do("fd = os.open('db', os.O_RDWR | os.O_CREAT); fcntl.lockf(fd, fcntl.LOCK_EX)")
    commit = "os.pwrite(fd, b'data', 0); os.fsync(fd); st = os.fstat(fd)"
    until(lambda: not waits(guest, commit, p.GETATTR))
    assert guest.ask("st.st_size, st.st_mtime_ns") == [4, (guest.here / "db").stat().st_mtime_ns]
    guest.do("os.pwrite(fd, b'data', 0); os.fsync(fd)")
    os.truncate(guest.here / "db", 1)
    assert guest.ask("os.fstat(fd).st_size, os.pread(fd, 9, 0).decode()") == [1, "d"]
