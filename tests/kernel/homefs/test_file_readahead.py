"""Home looks up and opens the next files of a scan ahead of the guest, which still sees every change."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from mig.homefs import protocol as p
from mig.kernel import procfs
from tests.support.kernel.home_changes import CHANGES, SLOW_INVALIDATIONS, put
from tests.support.kernel.homefs_host import SLOW_ENTRIES
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_UNUSED = itertools.count()
FIRST = [f"a{i:02}.h" for i in range(40)]
"""The files that precede ``it.h`` in a scan."""
ORDERS = {
    "names": "sorted(os.listdir(d))",
    "directory": "os.listdir(d)",
    "inodes": "[e.name for e in sorted(os.scandir(d), key=os.DirEntry.inode)]",
    "one suffix": "sorted(n for n in os.listdir(d) if n.endswith('.png'))",
}
OWN_CHANGES = {
    "os.unlink('D/it.h')": "ENOENT", "os.rename('D/last.h', 'D/it.h')": "last", "os.rename('D/it.h', 'D.moved')": "ENOENT",
    "os.rename('D.other', 'D/it.h')": "other", "os.chmod('D/it.h', 0)": "EACCES", "os.chmod('D', 0)": "EACCES",
    "os.write(os.open('D/it.h', os.O_WRONLY), b'longer')": "longer", "os.truncate('D/it.h', 1)": "o",
}  # fmt: skip


class Guest(RelayedGuest):
    """A guest that scans new directories."""

    has_links = False
    """Whether each file gets a second link, as in a conda environment."""

    def make(self, files: dict[str, str], parent: str = ".") -> str:
        """Create a directory with these files and their contents, and return its path."""
        d = f"{parent}/d{next(_UNUSED)}"
        for name, text in files.items():
            put(self.here / d / name, text)
            if self.has_links:
                os.link(self.here / d / name, self.here / f"{d}-{name}")
        time.sleep(0.05)  # a file that has just changed is not opened ahead
        return d

    def read(self, d: str, names: list[str]) -> list[str]:
        return self.ask(f"[read({d!r} + '/' + name) for name in {names}]")

    def open_at_home(self, d: str) -> set[str]:
        """Return the files in ``d`` that the server has open for reading."""
        with contextlib.suppress(FileNotFoundError):
            found = [Path(f.target) for f in procfs.descriptors(self.home.pid).values() if not f.flags & os.O_PATH]
            return {path.name for path in found if path.parent.name == Path(d).name}
        return set()

    def with_one_ahead(self, check: Callable[[str], None]) -> None:
        """Call ``check`` for new directories that were scanned up to ``it.h``, until that was open at home for one."""

        def attempt() -> bool:
            first = FIRST[next(_UNUSED) % 7 :]
            d = self.make(dict.fromkeys([*first, "it.h"], "old") | {"last.h": "last"})
            put(self.here / f"{d}.other", "other")
            assert set(self.read(d, first)) == {"old"}
            was_ahead = "it.h" in self.open_at_home(d)
            check(d)
            return was_ahead

        until(attempt, "the file was opened ahead")


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[Guest]:
    with Guest.served(tmp_path, SLOW_INVALIDATIONS, writes_behind=True) as g:
        yield g


def waits_of(guest: Guest, names: str, action: str = "read(f'{d}/{name}')", expected: str = "name") -> int:
    """Return the number of lookups and opens that go home when the guest acts on ``names`` of 400 new files."""
    files = [f"{i // 2:03}.{('png', 'json')[i % 2]}" for i in range(400)]
    random.Random(0).shuffle(files)
    guest.do(f"d = {guest.make({name: name for name in files})!r}; names = {names}")
    guest.home.requests()
    assert guest.ask(f"all([{action} == {expected} for name in names])")
    requests = guest.home.requests()
    return requests[p.LOOKUP] + requests[p.OPEN]


@pytest.mark.parametrize("order", ORDERS)
def test_a_scan_rarely_waits_for_home(guest: Guest, order: str) -> None:
    until(lambda: waits_of(guest, ORDERS[order]) < 100)


def test_files_in_random_order_are_opened_with_their_lookups(guest: Guest) -> None:
    until(lambda: waits_of(guest, "sorted(os.listdir(d), key=hash)") < 450)


def test_a_scan_that_only_calls_stat_gets_entries_and_opens_nothing(relay_build: str, tmp_path: Path) -> None:
    with Guest.served(tmp_path, writes_behind=True) as guest:
        until(lambda: waits_of(guest, ORDERS["names"], "os.stat(f'{d}/{name}').st_size", "len(name)") < 100)
        stats = [file.stat() for file in guest.here.glob("d*/*")]
        assert stats and all(st.st_atime_ns <= st.st_ctime_ns for st in stats)


@both_builds
def test_each_change_at_home_is_seen(guest: Guest) -> None:
    for change, expected in CHANGES.values():

        def check(d: str, change: Callable[[Path], object] = change, expected: str = expected) -> None:
            change(guest.here / d)
            assert guest.read(d, ["it.h"]) == [expected]

        guest.with_one_ahead(check)


@both_builds
def test_each_change_of_the_guest_is_seen(guest: Guest) -> None:
    for change, expected in OWN_CHANGES.items():

        def check(d: str, change: str = change, expected: str = expected) -> None:
            assert guest.ask(f"[{change.replace('D', d, 2)}, read('{d}/it.h')][1]") == expected, change

        guest.with_one_ahead(check)


def test_a_change_through_another_link_is_seen(guest: Guest) -> None:
    guest.has_links = True
    until(lambda: waits_of(guest, ORDERS["names"]) < 100)
    look = "read('{0}/it.h'), (st := os.stat('{0}/it.h')).st_nlink, st.st_ctime_ns"
    for change in ("os.unlink({0!r})", "os.rename({0!r}, {0!r} + '2')", "os.truncate({0!r}, 1)", "at home"):

        def check(d: str, change: str = change) -> None:
            if change == "at home":
                change = repr((guest.here / f"{d}-it.h").write_text("new"))
            seen, it = guest.ask(f"[{change.format(f'{d}-it.h')}, {look.format(d)}][1:]"), guest.here / d / "it.h"
            assert seen == [it.read_text(), it.stat().st_nlink, it.stat().st_ctime_ns], change

        guest.with_one_ahead(check)


def test_unused_files_are_closed(guest: Guest) -> None:
    guest.with_one_ahead(lambda d: until(lambda: not guest.open_at_home(d), "all are closed"))


@pytest.mark.parametrize("parent", [".", "small"], ids=["disk", "tmpfs"])
@pytest.mark.parametrize("is_released", [False, True], ids=["held", "released"])
def test_an_unused_open_does_not_make_old_pages_current(guest: Guest, parent: str, is_released: bool) -> None:
    """The new contents have the old size and mtime, so only the reply to an open makes the host drop its pages."""
    for skipped in range(4):
        d = guest.make(dict.fromkeys([*FIRST[skipped:], "it.h", "last.h"], "old"), parent)
        assert guest.read(d, ["it.h"]) == ["old"]
        until(lambda d=d: not guest.open_at_home(d), "it is closed")
        was = (file := guest.here / d / "it.h").stat()
        file.write_text("new")
        os.utime(file, ns=(was.st_atime_ns, was.st_mtime_ns))
        time.sleep(0.05)
        guest.ask(f"os.stat('{d}/it.h').st_size")
        guest.read(d, FIRST[skipped:])
        until(lambda d=d: not is_released or not guest.open_at_home(d), "all are closed")
        assert guest.ask(f"open(os.open('{d}/it.h', os.O_NONBLOCK)).read()") == "new"


def test_a_file_does_not_tell_of_a_change_that_the_host_has_yet_to_apply(relay_build: str, tmp_path: Path) -> None:
    with Guest.served(tmp_path, SLOW_INVALIDATIONS + SLOW_ENTRIES.format(seconds=0.5), writes_behind=True) as guest:
        d, other = guest.make(dict.fromkeys([*FIRST, "it.h"], "old")), guest.make({"data": ""})
        flags = guest.make(dict.fromkeys("abcd", "old"))
        guest.read(d, [*FIRST, "it.h"])
        guest.read(flags, ["a", "b"])
        guest.read(other, ["data"])
        until(lambda: not guest.open_at_home(flags) and not guest.open_at_home(other), "all are closed")
        (guest.here / other / "data").unlink()
        put(guest.here / flags / "flag", "removed")
        time.sleep(0.05)
        assert guest.ask(f"read('{flags}/flag'), fails(os.open, '{other}/data', os.O_PATH)", barrier=False) == ["removed", "ENOENT"]


def test_nothing_is_opened_ahead_once_opens_are_logged(guest: Guest) -> None:
    guest.with_one_ahead(lambda d: None)
    guest.home.ask("track files", removed=[])
    assert waits_of(guest, ORDERS["names"]) >= 400


@both_builds
def test_scans_agree_with_home_after_random_changes(guest: Guest) -> None:
    chance, names = random.Random(1), [f"{i:02}" for i in range(60)]
    actions = (
        "put({0!r}, {2!r})", "os.rename({0!r}, {1!r})", "os.unlink({0!r})", "os.truncate({0!r}, 1)", "os.link({0!r}, {1!r})",
        "os.utime({0!r}, (1, 1))",
    )  # fmt: skip
    guest.do("def put(name, text):\n with open(name, 'w') as f: f.write(text)")
    guest.do("def tried(action):\n try: exec(action)\n except OSError: pass")
    for parent in [".", ".", ".", "small"] * 2:
        d = guest.make({name: name for name in names}, parent)
        for at in [*range(0, len(names), 5)] * 2:
            chosen = [f"{d}/{name}" for name in chance.sample(names[at : at + 12], 2)]
            action, text = chance.choice(actions), str(chance.random())[: chance.randrange(1, 5)]
            if (who := chance.randrange(6)) == 0:
                guest.ask(f"tried({action.format(*chosen, text)!r})")
            elif who == 1:
                with contextlib.suppress(OSError):
                    exec(action.format(*(str(guest.here / path) for path in chosen), text), {"os": os, "put": lambda f, t: put(Path(f), t)})
            files = [guest.here / d / name for name in names[at : at + 5]]
            assert guest.read(d, names[at : at + 5]) == [file.read_text() if file.exists() else "ENOENT" for file in files], action


@both_builds
def test_a_scan_that_removes_or_replaces_each_file_rarely_waits_for_a_lookup(guest: Guest) -> None:
    for action in ("os.unlink(f'{d}/{name}')", "os.rename(f'{d}/{name}', f'{d}/{name}.old')"):
        until(lambda: waits_of(guest, ORDERS["names"], action, "None") < (100 if "unlink" in action else 600), action)  # noqa: B023


def test_files_that_the_guest_has_written_get_their_entries_ahead(guest: Guest) -> None:
    guest.do("for n in range(100): os.write(fd := os.open(f'{n:02}', os.O_WRONLY | os.O_CREAT), b'x' * n); os.close(fd)")
    time.sleep(3.6)  # the entries time out
    guest.home.requests()
    assert guest.ask("[os.stat(f'{n:02}').st_size for n in range(100)]") == list(range(100))
    assert guest.home.requests()[p.LOOKUP] < 90
