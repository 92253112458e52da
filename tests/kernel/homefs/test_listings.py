"""The host's relay knows all names of a directory, and answers that any other is missing until home or the guest makes it."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_CHANGE = """
from mig.homefs.coherence import event_thread, listings
event_thread.BETWEEN_S, listings.BUSY_S = 3600, 0
"""
"""A change with which the server reads inotify only for a request or the barrier, and lists a directory again at once."""
_RECREATES = """
import os
from mig.homefs.name_operations import NameOperations
def unlink(self, r, inner=NameOperations.unlink):
    reply = inner(self, r)
    os.mknod("it", dir_fd=self.nodes.get(r.node).fd)
    self.nodes._changes.catch_up()
    return reply
NameOperations.unlink = unlink
"""
"""A change with which home makes the name ``it`` between the guest's unlink and its reply."""
_UNUSED = itertools.count()
_ACTIONS = {
    "create": "open({0!r}, 'x').close()", "mkdir": "os.mkdir({0!r})", "symlink": "os.symlink('x', {0!r})", "mknod": "os.mknod({0!r})",
    "link": "os.link({1!r}, {0!r}, follow_symlinks=False)", "rename": "os.rename({1!r}, {0!r})", "unlink": "os.unlink({0!r})",
    "rmdir": "os.rmdir({0!r})",
}  # fmt: skip


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path, _CHANGE) as g:
        yield g


def is_listed(guest: RelayedGuest, directory: str) -> bool:
    """Return whether the lookups of twenty new names cost home fewer than ten requests."""
    guest.home.requests()
    assert not guest.ask(f"any([os.path.lexists(f'{directory}/unused {next(_UNUSED)} {{i}}') for i in range(20)])")
    return guest.home.requests()[p.LOOKUP] < 10


def make(path: Path, *names: str) -> None:
    path.mkdir()
    os.chown(path, 1000, 1000)
    for name in names:
        (path / name).touch()


def test_names_are_made_without_lookups_in_a_new_directory(guest: RelayedGuest) -> None:
    guest.ask("0")
    guest.home.requests()
    guest.do("os.mkdir('d')\nfor i in range(100): open(f'd/{i}', 'x').close(); os.unlink(f'd/{i}'); open(f'd/{i}', 'x').close()")
    assert guest.home.requests()[p.LOOKUP] < 20 and len(os.listdir(guest.here / "d")) == 100


@both_builds
def test_both_sides_agree_on_the_names_after_random_changes(guest: RelayedGuest) -> None:
    chance, names = random.Random(1), [f"{d}/{name}" for d in "de" for name in ("a", "A", "b", "c", "long" * 60)]
    guest.do("os.mkdir('d'); os.mkdir('e')\ndef tried(action):\n try: exec(action)\n except OSError: pass")
    for step in range(300):
        action = _ACTIONS[chance.choice([*_ACTIONS, "unlink", "unlink", "rmdir"])]
        chosen = chance.sample(names, 2)
        if chance.randrange(3):
            guest.ask(f"tried({action.format(*chosen)!r})")
        else:
            try:
                exec(action.format(*(str(guest.here / name) for name in chosen)))
            except OSError:
                continue
        assert guest.ask(f"[os.path.lexists(n) for n in {names}]") == [os.path.lexists(guest.here / n) for n in names], (step, action)
        if not step % 10:
            until(lambda: is_listed(guest, "d") and is_listed(guest, "e"))


def test_a_name_that_home_makes_during_the_guests_unlink_is_found(relay_build: str, tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _CHANGE + _RECREATES) as guest:
        make(guest.here / "d", "it")
        until(lambda: is_listed(guest, "d"))
        assert guest.ask("os.unlink('d/it') or os.path.exists('d/it')")


def test_a_flag_file_orders_a_new_name(guest: RelayedGuest) -> None:
    make(guest.here / "d")
    make(guest.here / "flags", "old")
    until(lambda: is_listed(guest, "d"))
    (guest.here / "d/data").touch()
    (guest.here / "flags/new").touch()
    assert guest.ask("os.path.exists('flags/new'), os.path.exists('d/data')", barrier=False) == [True, True]


@pytest.mark.parametrize("who", ["home", "guest"])
def test_a_listing_does_not_hide_that_a_directory_was_closed(guest: RelayedGuest, who: str) -> None:
    make(guest.here / "d")
    until(lambda: is_listed(guest, "d"))
    (guest.here / "d").chmod(0o600) if who == "home" else guest.ask("os.chmod('d', 0o600)")
    assert guest.ask("fails(os.stat, 'd/new'), os.mkdir('shut', 0o600), fails(os.stat, 'shut/new')") == ["EACCES", None, "EACCES"]


@both_builds
def test_an_unreadable_or_huge_directory_or_one_with_other_letters_is_not_listed(guest: RelayedGuest) -> None:
    make(guest.here / "unreadable")
    (guest.here / "unreadable").chmod(0o300)
    make(guest.here / "letters", "\N{KELVIN SIGN}")
    make(guest.here / "huge", *map(str, range(p.MAX_LISTED - 2)))
    assert not is_listed(guest, "unreadable") and not is_listed(guest, "letters")
    until(lambda: is_listed(guest, "huge"))
    guest.do("for name in 'abcd': os.mknod(f'huge/{name}')")
    assert not is_listed(guest, "huge") and guest.ask("all(os.access(f'huge/{name}', 0) for name in 'abcd09')")


def test_listings_end_once_lookups_are_logged(guest: RelayedGuest) -> None:
    make(guest.here / "d")
    until(lambda: is_listed(guest, "d"))
    guest.home.ask("track files", removed=[b"/tmp/removed-by-a-boot"])
    assert not is_listed(guest, "d")


@both_builds
def test_the_old_name_of_a_rename_is_missing_without_a_lookup(guest: RelayedGuest) -> None:
    def lookups() -> int:
        guest.do(f"os.mkdir(d := 'd{next(_UNUSED)}')")
        guest.do("for i in range(20): os.mknod(f'{d}/{i}'); os.rename(f'{d}/{i}', f'{d}/new {i}')")
        guest.home.requests()
        assert not guest.ask("any([os.path.lexists(f'{d}/{i}') for i in range(20)])")
        return guest.home.requests()[p.LOOKUP]

    until(lambda: lookups() < 10)


def test_the_old_name_of_an_exchange_stays(guest: RelayedGuest) -> None:
    guest.do("""
        from mig.kernel import syscalls
        os.mkdir("d"); os.mknod("d/a"); os.mkdir("d/b")
        syscalls.renameat2(here := os.open("d", os.O_PATH), b"a", here, b"b", 2)
    """)
    assert guest.ask("fails(os.mknod, 'd/a'), os.path.isdir('d/a')") == ["EEXIST", True]
