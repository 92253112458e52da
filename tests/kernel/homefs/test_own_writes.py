"""A guest that reads what it has just written keeps its pages, and still sees the truth."""

import mmap
import os
import zlib

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_EXERCISE = """
import random
rng, model, fd = random.Random(1), bytearray(), os.open("it", os.O_RDWR | os.O_CREAT)
other, appender = os.open("it", os.O_RDWR), os.open("it", os.O_WRONLY | os.O_APPEND)
for step in range(4000):
    what, at, data = rng.randrange(100), rng.randrange(len(model) + 5000), rng.randbytes(rng.choice((1, 70, 4096, 9000)))
    if what < 40:
        os.pwrite(rng.choice((fd, other)), data, at)
        model = model.ljust(at, bytes(1))
        model[at : at + len(data)] = data
    elif what < 85: assert os.pread(rng.choice((fd, other)), len(data), at) == model[at : at + len(data)], step
    elif what < 94: assert os.lseek(fd, 0, os.SEEK_END) == len(model), step
    elif what < 96: model += data[: os.write(appender, data)]
    elif what < 98: assert os.fstat(fd).st_size == len(model), step
    else:
        os.ftruncate(fd, at // 2)
        model = model[: at // 2].ljust(at // 2, bytes(1))
"""
_LINK = """
import random
rng, model, fd = random.Random(2), bytearray(), os.open("it", os.O_RDWR | os.O_CREAT)
ends = [0, 70_000, 1 << 20, (2 << 20) + 70_000]  # of the sections; two of them share the relay's slots
def link(steps, sections=4):
    for step in range(steps):
        at = ends[section := rng.randrange(sections)] - rng.choice((0, 0, 0, min(ends[section], 9000)))
        page, size = at & -4096, rng.choice((4096, 4096, 4096, 40_000))
        assert os.pread(fd, size, page) == model[page : page + size], step
        os.pwrite(fd, data := rng.randbytes(rng.choice((1, 30, 300, 300, 3000, 300_000 if step % 97 == 5 else 9))), at)
        model.extend(bytes(max(0, at - len(model))))
        model[at : at + len(data)], ends[section] = data, max(ends[section], at + len(data) % 5000)
"""
_PATCHES = "for n in range(20): os.pwrite(fd, b'x', n); assert os.pread(fd, n + 1, 0) == b'x' * (n + 1)"


@pytest.fixture
def guest(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, writes_behind=True) as g:
        yield g


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_random_reads_and_writes_agree_with_a_model(guest):
    guest.do(_EXERCISE)
    assert guest.ask("model.hex()") == (guest.here / "it").read_bytes().hex()


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_a_linkers_reads_and_writes_agree_with_a_model(guest):
    guest.do(_LINK + "link(4000)")
    assert guest.ask("__import__('zlib').crc32(model)") == zlib.crc32((guest.here / "it").read_bytes())


def test_a_linker_rarely_waits_for_a_read(guest):
    def reads():
        guest.home.requests()
        guest.do("link(1500, sections=3)")
        return guest.home.requests()[p.READ]

    guest.do(_LINK)
    until(lambda: reads() < 100)


@pytest.mark.parametrize("how", ["truncate", "truncate and extend", "write", "map"])
def test_a_change_at_home_is_seen_although_the_size_is_the_same(guest, how):
    guest.do("fd = os.open('it', os.O_RDWR | os.O_CREAT); os.write(fd, b'x' * 9000)")
    guest.do("def busy(text):\n for _ in range(400): os.pwrite(fd, b'x', 8999); assert os.pread(fd, 1, 0) == text")
    guest.do("busy(b'x')")
    if how.startswith("truncate"):
        for size in (0, 9000) if "extend" in how else (0,):
            os.truncate(guest.here / "it", size)
    else:
        with open(guest.here / "it", "r+b", buffering=0) as f, mmap.mmap(f.fileno(), 0) as mapped:
            (mapped if how == "map" else f).write(bytes(1))
    guest.do("os.pwrite(fd, b'x', 8999); os.statvfs('.'); busy(bytes(1))")  # the request stands for input, which bypasses the relay here


def test_reads_between_writes_need_no_request_and_stat_is_homes(guest):
    def round_trips():
        guest.home.requests()
        guest.do(f"{_PATCHES}\nmtime = os.fstat(fd).st_mtime_ns")
        return (counts := guest.home.requests())[p.GETATTR] + counts[p.READ]

    guest.do("fd = os.open('it', os.O_RDWR | os.O_CREAT)")
    until(lambda: round_trips() < 10)
    assert guest.ask("mtime") == (guest.here / "it").stat().st_mtime_ns


def test_the_first_read_of_a_new_file_needs_no_request(guest):
    def round_trips():
        guest.home.requests()
        guest.do("fd = os.open('it', os.O_RDWR | os.O_CREAT); os.write(fd, b'x' * 4096); assert os.pread(fd, 9, 4094) == b'xx'")
        counts = guest.home.requests()
        guest.do("os.close(fd); os.unlink('it')")
        return counts[p.GETATTR] + counts[p.READ]

    until(lambda: not round_trips())


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_a_small_file_is_copied_from_the_contents_that_came_with_its_open(guest):
    names = iter(range(1 << 30))

    def copy(change=None):
        (source := guest.here / f"{(n := next(names))}.in").write_text("old")
        guest.do(f"source, target = os.open('{n}.in', os.O_RDONLY), os.open('{n}.out', os.O_WRONLY | os.O_CREAT)")
        if change:
            source.write_text(change)
        guest.home.requests()
        guest.do("assert os.copy_file_range(source, target, 1 << 30) == 3; os.close(source); os.close(target)")
        assert source.with_suffix(".out").read_text() == (change or "old")
        return (counts := guest.home.requests())[p.COPY_FILE_RANGE] + counts[p.READ]

    until(lambda: not copy())
    assert copy("new")
