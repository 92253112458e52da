"""An unlink or rename brings its file's new attributes, and leaves those that the host's relay has of other files."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import SLOW_INVALIDATIONS, put
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_SHOWN = "[st.st_nlink, st.st_size, st.st_mode, st.st_mtime_ns, st.st_ctime_ns]"
_LOSES = {
    "unlink": "os.link(n, n + 'link'); os.unlink(n)",
    "rename": "os.rename(n, n + 'new')",
    "another file": "os.read(fd := os.open(n, os.O_RDONLY), 4); os.close(fd); os.unlink(n + 'other')",
}
_ACTIONS = (
    "os.link({0!r}, {1!r})", "os.unlink({0!r})", "os.rename({0!r}, {1!r})", "open({0!r}).read()",
    "ctypes.CDLL(None).renameat2(-100, {0!r}.encode(), -100, {1!r}.encode(), 2)", "os.chmod({0!r}, 0o600 | {2} % 8)",
    "os.truncate({0!r}, {2})", "os.utime({0!r}, ({2}, {2}))",
)  # fmt: skip


@pytest.fixture
def guest(relay_build: str, tmp_path: Path) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS, writes_behind=True) as g:
        yield g


def test_a_stat_after_a_name_is_lost_does_not_wait(guest: RelayedGuest) -> None:
    numbers = itertools.count()

    def is_answered(change: str) -> bool:
        for name in (n := f"d/{next(numbers)}", f"{n}other"):
            put(guest.here / name, "data")
        guest.do(f"n = {n!r}; it = os.open(n, os.O_PATH); {change}")
        guest.home.requests()
        guest.ask("os.fstat(it).st_ctime_ns, os.close(it)")
        return not guest.home.requests()[p.GETATTR]

    for case, change in _LOSES.items():
        until(lambda: is_answered(change), case)  # noqa: B023


@both_builds
def test_both_sides_agree_on_the_attributes_after_random_changes(guest: RelayedGuest) -> None:
    chance, names = random.Random(1), "abcdef"
    guest.do("def tried(action):\n try: exec(action)\n except OSError: pass")
    for d in map(str, range(10)):
        for name in names[:3]:
            put(guest.here / d / name, "data")
        guest.do(f"fds = [os.open(f'{d}/{{name}}', os.O_PATH) for name in {names[:3]!r}]")
        at_home = [os.open(guest.here / d / name, os.O_PATH) for name in names[:3]]
        for step in range(20):
            for _ in range(3):  # no stat in between, so that the relay keeps what it has got
                action, chosen = chance.choice(_ACTIONS[:5] * 2 + _ACTIONS), [f"{d}/{name}" for name in chance.sample(names, 2)]
                if chance.randrange(4) or "rename" in action or "unlink" in action:  # a stale name needs a keeper
                    guest.ask(f"tried({action.format(*chosen, step)!r})")
                    continue
                try:
                    exec(action.format(*(str(guest.here / name) for name in chosen), step).replace(".read()", ".close()"))
                except OSError:
                    continue
            expected = [eval(_SHOWN, {"st": os.fstat(fd)}) for fd in at_home]
            assert guest.ask(f"[{_SHOWN} for st in map(os.fstat, fds)]") == expected, (d, step)
        for fd in at_home:
            os.close(fd)
