"""The names of a small directory come with its open, and the first read still shows every change up to that read."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import SLOW_INVALIDATIONS, put
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_FUNCTIONS = """
def opened(name):
    os.listdir(name)  # renews the entries
    return os.scandir(name)
def names(entries):
    return sorted(e.name for e in entries)
def one_by_one(name):
    os.listdir(name)
    fd, buffer, found = os.open(name, os.O_DIRECTORY | os.O_NONBLOCK), ctypes.create_string_buffer(32), []
    while ctypes.CDLL(None).getdents64(fd, buffer, 32) > 0:
        found.append(buffer.raw[19:].split(bytes(1))[0].decode())
    os.close(fd)
    return sorted(found)
"""
_CHANGES = {
    "create": ("open('{0}/new', 'x').close()", ["a", "b", "new"]),
    "unlink": ("os.unlink('{0}/a')", ["b"]),
    "rename": ("os.rename('{0}/a', '{0}/c')", ["b", "c"]),
    "move out": ("os.rename('{0}/a', '{0}.a')", ["b"]),
}


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS, writes_behind=True) as g:
        g.do(_FUNCTIONS)
        yield g


def make(guest: RelayedGuest, directory: str, names: list[str]) -> None:
    """Make a directory, and wait until a second listing of it needs no READDIR."""
    for name in names:
        put(guest.here / directory / name, "")

    def is_read_once() -> bool:
        guest.home.requests()
        assert guest.ask(f"names(opened('{directory}'))") == names
        seen = guest.home.requests()
        return seen[p.READDIR] + seen[p.READDIRPLUS] <= 1

    until(is_read_once)


@both_builds
def test_the_first_read_shows_changes_since_the_open(guest: RelayedGuest) -> None:
    for who in ("home", "guest"):
        for case, (change, expected) in _CHANGES.items():
            make(guest, d := f"{who} {case}", ["a", "b"])
            guest.do(f"entries = opened('{d}')")
            exec(change.format(guest.here / d), {"os": os}) if who == "home" else guest.ask(change.format(d))
            assert guest.ask("names(entries)") == expected, d


def test_a_flag_file_orders_a_name_that_appears_after_the_open(guest: RelayedGuest) -> None:
    make(guest, "d", ["a"])
    guest.do("entries = opened('d')")
    (guest.here / "d/data").touch()
    (guest.here / "flag").touch()
    assert guest.ask("os.path.exists('flag'), names(entries)", barrier=False) == [True, ["a", "data"]]


@both_builds
def test_a_small_buffer_gets_each_name_once(guest: RelayedGuest) -> None:
    make(guest, "d", names := [f"n{i}" for i in range(10)])
    assert guest.ask("one_by_one('d')") == [".", "..", *names]


def test_a_listing_still_brings_the_entries_that_the_host_lacks(guest: RelayedGuest) -> None:
    for i in range(20):
        put(guest.here / "d" / str(i), "")
    guest.home.requests()
    assert guest.ask("len(os.listdir('d'))") == 20
    assert guest.home.requests()[p.READDIRPLUS]


@both_builds
def test_a_second_open_needs_no_request_and_shows_each_change(guest: RelayedGuest) -> None:
    guest.do("def listed(d):\n try: return sorted(os.listdir(d))\n except OSError as e: return errno.errorcode[e.errno]")
    changes = _CHANGES | {"chmod": ("os.chmod('{0}', 0)", "EACCES"), "move": ("os.rename('{0}', '{0}.old')", "ENOENT")}
    for who in ("guest", "home"):
        for case, (change, expected) in changes.items():
            make(guest, d := f"{who} {case}", ["a", "b"])

            def is_repeated(d: str = d) -> bool:
                guest.home.requests()
                assert guest.ask(f"[listed('{d}') for _ in range(10)]") == [["a", "b"]] * 10
                return guest.home.requests().total() < 8

            until(is_repeated)
            exec(change.format(guest.here / d), {"os": os}) if who == "home" else guest.ask(change.format(d))
            assert guest.ask(f"listed('{d}')") == expected, d
