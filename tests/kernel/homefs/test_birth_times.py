"""statx(2) on a host reports home's birth times, and stays as coherent and as cheap as stat(2)."""

from __future__ import annotations

import itertools
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import put
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

FORMAT = "%w|%y|%z|%i %s %b %f %h %u %g %t %T"
HELPERS = f"""
import subprocess
def shown(name): return subprocess.check_output(['stat', '-c', {FORMAT!r}, name], text=True)
def is_born(name):
    assert not ctypes.CDLL(None).statx(-100, name.encode(), 0, 0xFFF, buffer := ctypes.create_string_buffer(256))
    return bool(struct.unpack_from('I', buffer)[0] & 0x800)
"""
CHANGES = (
    "os.chmod(f, 0o600)", "os.truncate(f, 1)", "os.link(f, f + '.3')", "os.unlink(f + '.2')", "os.rename(f + '.2', f + '.3')",
    "os.write(fd := os.open(f, os.O_WRONLY), b'longer'), os.close(fd)", "open(f + '.3', 'w').close(), os.rename(f + '.3', f)",
)  # fmt: skip


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path, writes_behind=True) as g:
        g.do(HELPERS)
        yield g


def check(guest: RelayedGuest, name: str) -> None:
    shown = guest.ask(f"shown({name!r})")
    assert shown == subprocess.check_output(["stat", "-c", FORMAT, guest.here / name], text=True)


@both_builds
def test_each_kind_of_file_has_homes_attributes(guest: RelayedGuest) -> None:
    put(guest.here / "d/old", "old")
    put(guest.here / "d/open", "open")
    os.utime(guest.here / "d/old", (-5, -5))
    os.mknod(guest.here / "device", 0o20600, os.makedev(300, 70000))
    guest.do("kept = open('d/open'); os.stat('d/old')")  # their entries have no birth time
    assert guest.ask("is_born('.'), is_born('/sys/kernel')") == [True, False]
    guest.do("os.mkdir('made'); os.symlink('d', 'link'); new = open('new', 'w'); new.write('x'); new.flush(); os.listdir('d')")
    for name in ("d", "d/old", "d/open", "device", "made", "link", "new") * 2:
        check(guest, name)
    assert guest.ask("kept.read()") == "open"


@pytest.mark.thorough
@pytest.mark.parametrize("by", ["home", "guest"])
def test_a_change_after_the_lookup_is_seen(guest: RelayedGuest, by: str) -> None:
    assert guest.ask("is_born('.')")
    for name, change in ((f"d/f{i}", change) for i, change in enumerate(CHANGES)):
        put(guest.here / name, "old")
        os.link(guest.here / name, guest.here / f"{name}.2")
        guest.do(f"f = {name!r}; os.stat(f)")
        guest.do(change) if by == "guest" else exec(change, {"os": os, "f": str(guest.here / name)})
        check(guest, name)


@pytest.mark.thorough
def test_the_entry_answers_the_first_statx(guest: RelayedGuest) -> None:
    directories = itertools.count()

    def round_trips() -> int:
        d = f"d{next(directories)}"
        for i in range(200):
            put(guest.here / d / str(i), "")
        guest.home.requests()
        assert guest.ask(f"is_born('{d}') and all(is_born('{d}/' + name) for name in os.listdir('{d}'))")
        return guest.home.requests()[p.GETATTR]

    until(lambda: round_trips() < 10)


@pytest.mark.thorough
def test_an_older_home_reports_no_birth_time(relay_build: str, tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, "from mig.homefs import protocol; protocol.WANTS_BIRTH = 0") as guest:
        guest.do(HELPERS)
        assert guest.ask("is_born('.'), is_born('.')") == [False, False]
