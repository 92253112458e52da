"""A host lists installed software and large unchanged directories from its cache, and still sees each change of them."""

import os
import time

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import SLOW_INVALIDATIONS
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.parametrize("relay_build", ["sanitized"], indirect=True)]

_TOP = """
from mig.homefs.coherence import installed
installed.is_top = lambda directory: directory.name == b"usr"
"""
_LS = """
def ls(directory):
    try: return sorted(os.listdir(directory))
    except OSError as e: return errno.errorcode[e.errno]
"""
_CHANGES = {
    "added": ("open(d + '/c', 'x').close()", ["a", "b", "c"]),
    "removed": ("os.unlink(d + '/a')", ["b"]),
    "renamed": ("os.rename(d + '/a', d + '/c')", ["b", "c"]),
    "with the old times": ("os.rename(d + '/a', d + '/c'); os.utime(d, (1, 1))", ["b", "c"]),
}
_PATH_CHANGES = {
    "forbidden": ("os.chmod(d, 0o711)", "EACCES"),
    "moved": ("os.rename(d, d + '.old')", "ENOENT"),
    "replaced": ("os.rename(d, d + '.old'); os.mkdir(d)", []),
    "covered": ("libc.mount('tmpfs', d, 'tmpfs', 0, 'mode=755')", []),
}


@pytest.fixture
def guest(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS + _TOP, writes_behind=True) as g:
        g.do(_LS)
        yield g


def cache(guest, directory, names):
    """Install ``directory``, and check that the guest's second listing needs no request."""
    (path := guest.here / directory).mkdir(parents=True)
    for name in names:
        (path / name).touch()
    os.utime(path, (1, 1))
    time.sleep(0.05)  # until the timestamps are reliable
    assert guest.ask(f"ls({directory!r})") == names
    guest.home.requests()
    assert guest.ask(f"ls({directory!r})") == names
    assert not guest.home.requests().keys() & {p.OPENDIR, p.READDIR, p.READDIRPLUS}


def test_each_change_is_seen_by_name_and_through_an_open_descriptor(guest):
    for case, (change, expected) in (_CHANGES | _PATH_CHANGES).items():
        cache(guest, d := f"usr/{case}", ["a", "b"])
        guest.do(f"fd = os.open({d!r}, os.O_DIRECTORY)")
        guest.home.run(f"d = {d!r}; {change}")
        assert (case, guest.ask(f"ls({d!r}), ls({d!r})")) == (case, [expected] * 2)
        assert (case, guest.ask("ls(fd), os.fsync(fd), os.close(fd)")[0]) == (case, expected if case in _CHANGES else ["a", "b"])


def test_a_listing_that_a_change_interrupts_has_each_other_name_once(guest):
    cache(guest, "usr/d", names := [f"{i:0100}" for i in range(1000)])
    guest.do("entries = os.scandir('usr/d'); first = next(entries).name")
    (guest.here / "usr/d/new").touch()
    assert guest.ask("sorted([first, *(e.name for e in entries if e.name != 'new')])") == names
    assert guest.ask("ls('usr/d')") == [*names, "new"]


_OTHERS = [f"other{i}" for i in range(1000)]


def cache_large(guest, directory):
    """Make an ordinary directory with ``a``, ``b`` and many others, and list it until that needs no READDIR."""
    (path := guest.here / directory).mkdir()
    os.chown(path, 1000, 1000)
    for name in ["a", "b", *_OTHERS]:
        (path / name).touch()

    def is_cached():
        guest.home.requests()
        guest.do(f"for _ in range(5): ls({directory!r})")
        return not guest.home.requests().keys() & {p.READDIR, p.READDIRPLUS}

    until(is_cached)


@pytest.mark.parametrize("changer", ["home", "guest"])
def test_a_large_directory_is_cached_until_it_changes(guest, changer):
    for case, (change, expected) in _CHANGES.items():
        cache_large(guest, d := case)
        guest.do(f"fd = os.open({d!r}, os.O_DIRECTORY); ls(fd)")
        (guest.home.run if changer == "home" else guest.do)(f"d = {d!r}; {change}")
        assert guest.ask(f"ls(fd), ls({d!r}), ls({d!r})") == [sorted(expected + _OTHERS)] * 3, case


def test_a_guest_that_uses_the_entries_gets_them_again(guest):
    cache_large(guest, "d")
    guest.do("def du(): return sum(e.stat().st_size for e in os.scandir('d'))\ndu(); du(); time.sleep(3.2)")
    guest.home.requests()
    assert guest.ask("du()") == 0
    assert guest.home.requests()[p.READDIRPLUS]


def test_only_the_first_of_the_guests_changes_invalidates_the_directory(guest):
    cache_large(guest, "d")
    guest.do("fd = os.open('d', os.O_DIRECTORY)\nfor n in range(100): os.close(os.open(f'd/new{n}', os.O_CREAT | os.O_WRONLY))")
    assert guest.home.requests()[p.LOOKUP] < 30  # an invalidation revokes the relay's listing
    for n in range(3):
        (guest.here / f"d/late{n}").touch()
        os.utime(guest.here / "d", (1, 1))
        assert guest.ask("len(ls(fd))") == 1103 + n
