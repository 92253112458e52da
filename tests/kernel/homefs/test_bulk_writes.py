"""Large writes follow behind in a wide window (mig/relay/bulk_writes.c), with the same guarantees as small ones."""

from __future__ import annotations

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

MIB = 1 << 20
_SLOW_DISK = """
import time
from mig.homefs.handles import HandleTable
def write(self, number, data, offset, inner=HandleTable.write):
    time.sleep(0.3)
    return inner(self, number, data, offset)
HandleTable.write = write
"""
_OLDER_HOME = "from mig.homefs import protocol; protocol.WANTS_WIDE_WINDOW = 0\n"


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path, writes_behind=True) as g:
        yield g


def open_out(guest: RelayedGuest, name: str = "out") -> Path:
    """Open a file as ``out`` in the guest.  ``block`` is page-aligned, so that the kernel does not split its write."""
    guest.do(f"out = os.open({name!r}, os.O_WRONLY | os.O_CREAT); block = mmap.mmap(-1, {MIB}); block[:] = b'x' * {MIB}")
    return guest.here / name


def widen(guest: RelayedGuest) -> None:
    """Write until the wide window is granted, which needs a write that a busy machine has not delayed."""

    def is_wide() -> bool:
        guest.do("for _ in range(2): os.pwrite(out, block, 0)\nos.statvfs('.')")
        return bool(guest.home.requests()[p.WRITE | ANSWERED])

    until(is_wide)


def limit_disk(guest: RelayedGuest, capacity: int) -> None:
    mount = ["mount", "-o", f"remount,size={capacity}", f"{guest.home.here}/small"]
    subprocess.run(["nsenter", "-t", str(guest.home.pid), "-m", *mount], check=True)


def test_an_open_at_home_sees_all_large_writes_that_did_not_wait(guest: RelayedGuest) -> None:
    out = open_out(guest)
    for n in range(1, 4):
        widen(guest)
        guest.do(f"for at in range({8 * n}): os.pwrite(out, block, at * {MIB})")
        assert out.read_bytes() == b"x" * (8 * n * MIB)


def test_a_writer_stays_within_the_window_while_home_is_stopped(guest: RelayedGuest) -> None:
    out = open_out(guest)
    guest.do("import threading\ndone = []\ndef run():\n    for at in range(12): done.append(os.write(out, block))")
    widen(guest)
    os.kill(guest.home.pid, signal.SIGSTOP)
    try:
        guest.do("(writer := threading.Thread(target=run)).start(); writer.join(0.3)", barrier=False)
        assert guest.ask("sum(done)", barrier=False) <= p.WIDE_WINDOW
    finally:
        os.kill(guest.home.pid, signal.SIGCONT)
    guest.do("writer.join()")
    assert out.read_bytes() == b"x" * (12 * MIB)


@both_builds
def test_large_and_small_writes_arrive_in_order(guest: RelayedGuest) -> None:
    guest.do("""
        import random, zlib
        chance, models = random.Random(1), [bytearray() for _ in range(2)]
        fds, noise = [os.open(f"file{n}", os.O_RDWR | os.O_CREAT) for n in range(2)], chance.randbytes(4 << 20)
        for _ in range(300):
            model, fd = chance.choice(list(zip(models, fds)))
            at = chance.choice([len(model), chance.randrange(len(model) + 9000)]) % (12 << 20)
            for _ in range(chance.choice([1, 1, 4])):
                data = noise[chance.randrange(1 << 20) :][: chance.choice([1, 5000, 250_000, 300_000, 1 << 20, 2_500_000])]
                model.extend(bytes(max(0, at - len(model))))
                model[at : at + len(data)] = data
                at += os.pwrite(fd, data, at)
            match chance.randrange(30):
                case 0: os.ftruncate(fd, at); del model[at:]
                case 1: assert os.fstat(fd).st_size == len(model)
                case 2 | 3: assert os.pread(fd, 90_000, at // 2) == model[at // 2 :][:90_000]
    """)
    sums = guest.ask("[zlib.crc32(m) for m in models]")
    assert [zlib.crc32((guest.here / f"file{n}").read_bytes()) for n in range(2)] == sums


def test_a_disk_that_another_process_fills_takes_all_acknowledged_writes(guest: RelayedGuest) -> None:
    limit_disk(guest, 2 * space_reserve.MIN_FREE_TO_WIDEN)
    out, small = open_out(guest, "small/out"), guest.here / "small"
    widen(guest)
    with open(small / "rival", "wb") as rival:
        os.posix_fallocate(rival.fileno(), 0, os.statvfs(small).f_bavail * 4096)
    guest.do("""
        done = 0
        try:
            while True: done += os.write(out, block)
        except OSError as e: assert e.errno == errno.ENOSPC
    """)
    assert guest.ask("done") == MIB + space_reserve.WIDE_SIZE
    assert out.read_bytes() == b"x" * (MIB + space_reserve.WIDE_SIZE)


@pytest.mark.parametrize("change", [_SLOW_DISK, _OLDER_HOME], ids=["slow disk", "older home"])
def test_large_writes_wait_unless_home_takes_the_window_quickly(relay_build: str, tmp_path: Path, change: str) -> None:
    with RelayedGuest.served(tmp_path, change, writes_behind=True) as guest:
        open_out(guest)
        guest.do("for _ in range(3): os.write(out, block)")
        assert guest.home.requests()[p.WRITE] == 3


def test_writes_follow_behind_while_the_kernel_reads_ahead_for_a_copy(guest: RelayedGuest) -> None:
    (guest.here / "in").write_bytes(data := os.urandom(32 * MIB))
    out = open_out(guest)

    def mostly_follows_behind() -> bool:
        widen(guest)
        guest.do("fd = os.open('in', os.O_RDONLY); os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED); os.lseek(out, 0, 0)")
        guest.do("while n := os.readv(fd, [block]): os.write(out, memoryview(block)[:n])\nos.close(fd); os.statvfs('.')")
        assert out.stat().st_size == len(data)
        return (seen := guest.home.requests())[p.WRITE | ANSWERED] > 4 * seen[p.WRITE] and seen[p.READ] > 16

    until(mostly_follows_behind, timeout=20)
    assert out.read_bytes() == data
