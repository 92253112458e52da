"""The host's relay reads ahead of a guest that reads a large file in order, and the guest still sees the truth."""

import os
import random
import threading
import zlib

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

MIB = 1 << 20
_FAILS_FROM_8_MIB = """
import errno
from mig.homefs.handles import OpenFile
def read_into(self, buffer, offset, inner=OpenFile.read_into):
    if offset + len(buffer) > 8 << 20: raise OSError(errno.EIO, "a bad block")
    return inner(self, buffer, offset)
OpenFile.read_into = read_into
"""
_READERS = """
import random, threading, zlib
def crc(fd, size=65536, limit=1 << 40):
    total = 0
    while limit > 0 and (data := os.read(fd, min(size, limit))): total, limit = zlib.crc32(data, total), limit - len(data)
    return total
"""


@pytest.fixture
def guest(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, writes_behind=True) as g:
        g.do(_READERS)
        yield g


def make(guest, name, size):
    (guest.here / name).write_bytes(data := random.Random(name).randbytes(size))
    os.chown(guest.here / name, 1000, 1000)
    return data


def begin_stream(guest):
    """Have the guest read the first 6 of 16 MiB as ``fd``, so that the relay has the following ones."""
    data = make(guest, "it", 16 * MIB)
    guest.home.requests()
    assert guest.ask("crc(fd := os.open('it', os.O_RDONLY), limit=6 << 20)") == zlib.crc32(data[: 6 * MIB])
    assert guest.home.requests()[p.READ] < 6 * MIB // (128 << 10)


@both_builds
@pytest.mark.parametrize("size", [16 * MIB, 16 * MIB + 1, 5 * MIB - 4097])
def test_a_large_file_needs_few_requests(guest, size):
    data = make(guest, "it", size)
    guest.home.requests()
    assert guest.ask("crc(os.open('it', os.O_RDONLY))") == zlib.crc32(data)
    assert guest.home.requests()[p.READ] < size // (512 << 10) + 20


@both_builds
def test_more_readers_than_streams_with_seeks_and_early_closes(guest):
    files = [make(guest, f"f{n}", 6 * MIB + 1000 * n) for n in range(6)]
    guest.do("""
        done = []
        def run(n):
            chance = random.Random(n)
            for _ in range(12):
                fd = os.open(f"f{(which := chance.randrange(6))}", os.O_RDONLY)
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                for _ in range(2):
                    at, length = os.lseek(fd, chance.randrange(4 << 20), 0), chance.randrange(4 << 20)
                    done.append((which, at, length, crc(fd, chance.choice((5000, 65536, 1 << 20)), length)))
                os.close(fd)
        threads = [threading.Thread(target=run, args=[n]) for n in range(6)]
        for t in threads: t.start()
        for t in threads: t.join()
    """)
    done = guest.ask("done")
    assert len(done) == 144 and all(zlib.crc32(files[which][at : at + length]) == total for which, at, length, total in done)
    fds = f"/proc/{guest.home.pid}/fdinfo"
    until(lambda: not any("lock:" in text for fd in os.listdir(fds) if (text := _read_if_there(f"{fds}/{fd}"))))


def _read_if_there(path):
    try:
        with open(path) as f:
            return f.read()
    except OSError:
        return ""


@pytest.mark.parametrize("writer", ["home", "guest"])
def test_a_write_replaces_what_was_read_ahead(guest, writer):
    begin_stream(guest)
    if writer == "home":
        with open(guest.here / "it", "r+b") as f:
            os.pwrite(f.fileno(), b"new" * 1000, 7 * MIB)
    else:
        guest.do("w = os.open('it', os.O_WRONLY); os.pwrite(w, b'new' * 1000, 7 << 20); os.close(w)")
    assert guest.ask("crc(fd)", barrier=False) == zlib.crc32(rest := (guest.here / "it").read_bytes()[6 * MIB :])
    assert rest[MIB : MIB + 3] == b"new"


def test_a_truncation_at_home_ends_the_file(guest):
    begin_stream(guest)
    os.truncate(guest.here / "it", 7 * MIB + 5)
    assert guest.ask("crc(fd)", barrier=False) == zlib.crc32((guest.here / "it").read_bytes()[6 * MIB :])


def test_nothing_is_read_ahead_while_home_has_the_file_open_for_writing(guest):
    make(guest, "it", 16 * MIB)
    with open(guest.here / "it", "r+b") as f:
        guest.do("crc(fd := os.open('it', os.O_RDONLY), limit=6 << 20)")
        os.pwrite(f.fileno(), b"new", 7 * MIB)
        assert guest.ask("crc(fd)") == zlib.crc32(f.read()[6 * MIB :])


@both_builds
def test_a_writer_at_home_races_with_the_stream(guest):
    """Home numbers the ends of the file, the last first. So whoever sees a number at the beginning finds none lower behind it."""
    make(guest, "it", 8 * MIB)
    stop = threading.Event()

    def number(n):
        with open(guest.here / "it", "r+b") as f:
            for at in range(7 * MIB, -1, -MIB):
                os.pwrite(f.fileno(), b"%8d" % n, at)

    def write():
        for n in range(1, 10**6):
            number(n)
            if stop.wait(random.random() / 5):
                return

    number(0)
    (writer := threading.Thread(target=write)).start()
    try:
        for _ in range(25):
            guest.do("""
                os.posix_fadvise(fd := os.open('it', os.O_RDONLY), 0, 0, os.POSIX_FADV_DONTNEED)
                seen = [int([os.read(fd, 65536) for _ in range(16)][0][:8]) for _ in range(8)]
                os.close(fd)
            """)
            assert (seen := guest.ask("seen")) == sorted(seen)
    finally:
        stop.set()
        writer.join()


def test_a_read_error_comes_where_it_is(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, _FAILS_FROM_8_MIB, writes_behind=True) as guest:
        data = make(guest, "it", 16 * MIB)
        guest.do("""
            import zlib
            fd, total, error = os.open('it', os.O_RDONLY), 0, 0
            try:
                while data := os.read(fd, 65536): total = zlib.crc32(data, total)
            except OSError as e: error = errno.errorcode[e.errno]
        """)
        assert guest.ask("error, os.lseek(fd, 0, os.SEEK_CUR), total") == ["EIO", 8 * MIB, zlib.crc32(data[: 8 * MIB])]
