"""The host's relay answers that the files of a listed directory lack an extended attribute, until home or the guest changes that."""

import os

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import SLOW_INVALIDATIONS, put
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

FILES = 40
_LOOK = """
def look(path):
    try: value = os.getxattr(path, "user.a").decode()
    except OSError as e: value = errno.errorcode[e.errno]
    return value, [name for name in os.listxattr(path) if name.startswith("user.")]
def walk(d): return {name: look(f"{d}/{name}") for name in os.listdir(d)}
"""
BARE, SET = ["ENODATA", []], ["new", ["user.a"]]


@pytest.fixture
def guest(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS, writes_behind=True) as g:
        g.do(_LOOK)
        yield g


def populate(d):
    for n in range(FILES):
        put(d / str(n), "")
    put(d / "sub" / "file", "")
    os.setxattr(d / "7", "user.a", b"old")
    return {**{str(n): BARE for n in range(FILES)}, "sub": BARE, "7": ["old", ["user.a"]]}


def cache(guest, name, expected):
    def is_cached():
        guest.home.requests()
        assert guest.ask(f"walk({name!r})") == expected
        return guest.home.requests()[p.GETXATTR] < FILES / 4

    until(is_cached)


def set_new(path):
    os.setxattr(path, "user.a", b"new")


def replace(d):
    put(d / "other", "")
    set_new(d / "other")
    (d / "other").rename(d / "3")


@pytest.mark.parametrize("relay_build", ["installed", "sanitized"], indirect=True)
def test_a_walk_needs_few_requests_and_sees_each_change(guest):
    cases = {
        "file": ("3", lambda d: set_new(d / "3"), SET),
        "directory": ("sub", lambda d: set_new(d / "sub"), SET),
        "link": ("3", lambda d: (os.link(d / "3", d / "sub/link"), set_new(d / "sub/link")), SET),
        "replace": ("3", replace, SET),
        "chmod": ("3", lambda d: (d / "3").chmod(0), ["EACCES", []]),
        "own": ("3", lambda d: guest.do("os.setxattr('own/3', 'user.a', b'new')"), SET),
        "own_chmod": ("3", lambda d: guest.do("os.chmod('own_chmod/3', 0)"), ["EACCES", []]),
    }
    for case, (name, change, result) in cases.items():
        cache(guest, case, populate(d := guest.here / case))
        change(d)
        assert guest.ask(f"look('{case}/{name}')") == result, case


def test_a_change_during_the_request_is_not_hidden(relay_build, tmp_path):
    change = """
import os
from mig.homefs.coherence.xattrs import XattrLayer
def lacks(self, number, attribute, inner=XattrLayer._lacks):
    if (found := inner(self, number, attribute)) and self._o.nodes.get(number).name == b"3":
        os.setxattr(self._o.nodes.path(number), "user.a", b"new")
    return found
XattrLayer._lacks = lacks
"""
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS + change, writes_behind=True) as guest:
        guest.do(_LOOK)
        populate(guest.here / "d")

        def is_changed():
            guest.ask("os.listdir('d'), [look('d/1') for _ in range(3)]")
            return "user.a" in os.listxattr(guest.here / "d" / "3")

        until(is_changed)
        assert guest.ask("look('d/3')") == SET


def test_a_copy_in_the_order_of_names_needs_few_requests(guest):
    numbers = iter(range(1 << 30))

    def requests():
        d = str(next(numbers))
        for n in range(900):  # most get no entry with the listing
            put(guest.here / d / f"{n:03}", "")
        guest.home.requests()
        guest.do(f"""
            for name in sorted(os.listdir('{d}')):
                fd = os.open(f'{d}/{{name}}', os.O_RDONLY); assert not os.listxattr(fd); os.close(fd)""")
        return guest.home.requests()[p.LISTXATTR]

    until(lambda: requests() < 300)
