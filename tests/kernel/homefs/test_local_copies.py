"""A host reads installed software from its own disk where that equals home's, and the guest always gets home's bytes."""

import os
import random
import zlib

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds

pytestmark = pytest.mark.thorough

MIB = 1 << 20
DATA = random.Random(0).randbytes(4 * MIB + 12345)
OTHER = DATA[::-1]
PIECE = 20_000
OFFSETS = random.Random(1).sample(range(0, len(DATA), PIECE), len(DATA) // PIECE + 1)
HALF, FEW = len(OFFSETS) // 2, 20


@pytest.fixture
def guest(relay_build, tmp_path):
    (tmp_path / "opt").mkdir(0o755)
    with RelayedGuest.served(tmp_path, writes_behind=True) as g:
        g.home.run('os.mkdir("opt", 0o755); libc.mount("opt", "/opt", None, libc.MS_BIND)')
        yield g


def install(guest, name):
    """Put a library into /opt of both nodes, let the guest open it, and return home's file and the host's."""
    files = guest.here / "opt" / f"{name}.so", guest.home.hosts_opt / f"{name}.so"
    for file in files:
        file.write_bytes(DATA)
        os.utime(file, (1, 1))
    guest.do(f"import zlib; path = '{guest.host.root}/opt/{name}.so'; fd = os.open(path, 0)")
    guest.do("os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)")
    return files


def reads_at_home(guest, offsets, expected=DATA):
    guest.home.requests()
    found = guest.ask(f"[zlib.crc32(os.pread(fd, {PIECE}, at)) for at in {offsets}]")
    assert found == [zlib.crc32(expected[at : at + PIECE]) for at in offsets]
    return guest.home.requests()[p.READ]


@both_builds
def test_an_identical_file_is_not_transferred(guest):
    install(guest, "it")
    assert reads_at_home(guest, OFFSETS) < FEW
    install(guest, "mapped")
    assert guest.ask("zlib.crc32(mmap.mmap(os.open(path, 0), 0, prot=mmap.PROT_READ))") == zlib.crc32(DATA)


def flip(file, at):
    with file.open("r+b") as f:
        f.seek(at)
        f.write(bytes([DATA[at] ^ 1]))
    os.utime(file, (1, 1))


@both_builds
def test_the_hosts_file_may_differ_or_change(guest):
    changes = {
        "one bit": lambda file: flip(file, OFFSETS[-1] + PIECE // 2),
        "last bit": lambda file: flip(file, len(DATA) - 1),
        "shorter": lambda file: os.truncate(file, MIB + 1),
        "longer": lambda file: os.truncate(file, 9 * MIB),
        "other": lambda file: file.write_bytes(OTHER),
        "missing": os.unlink,
        "pipe": lambda file: (file.unlink(), os.mkfifo(file)),
        "directory": lambda file: (file.unlink(), file.mkdir()),
    }
    for name, change in changes.items():
        for before in (0, HALF):
            _, hosts = install(guest, f"{name}{before}")
            assert reads_at_home(guest, OFFSETS[:before]) < FEW
            change(hosts)
            reads_at_home(guest, OFFSETS[before:])


@both_builds
@pytest.mark.parametrize("meanwhile", ["pass", "os.close(os.open(path, 0))", "os.close(fd)"])
def test_a_change_at_home_revokes_the_digests(guest, meanwhile):
    homes, _ = install(guest, "it")
    assert reads_at_home(guest, OFFSETS[:HALF]) < FEW
    guest.do(meanwhile)
    with homes.open("r+b") as f:
        f.write(OTHER)
    os.utime(homes, (1, 1))
    guest.do("fd = os.open(path, 0)" if meanwhile == "os.close(fd)" else "pass")
    reads_at_home(guest, OFFSETS[::-1], OTHER)


@pytest.mark.parametrize("relay_build", ["installed"], indirect=True)
def test_the_relay_reads_only_public_files_within_the_directory(guest):
    install(guest, "private")[1].chmod(0o640)
    assert reads_at_home(guest, OFFSETS) >= len(OFFSETS)
    outside = f"{guest.home.here}/opt"
    for name, target in (("absolute", outside), ("relative", os.path.relpath(outside, guest.home.hosts_opt))):
        (guest.here / "opt" / name).mkdir(0o755)
        (guest.home.hosts_opt / name).symlink_to(f"{target}/{name}")
        install(guest, f"{name}/it")
        assert reads_at_home(guest, OFFSETS) >= len(OFFSETS)
