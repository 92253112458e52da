"""Home finds what other programs did between a guest's inotify_add_watch(2) and the registration of that watch, and nothing else."""

from __future__ import annotations

import os
import struct
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from mig.homefs.special.watches import MISSED, WATCH, Missed
from mig.kernel import handles, inotify
from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.waiting import until

__all__ = ["home", "host"]

pytestmark = pytest.mark.thorough


def missed(root: str, watched: Path, since: float) -> int:
    """Register a watch from a minute before ``since``, as the keeper does, and return the events that it has missed."""
    fd = os.open(watched, os.O_PATH)
    try:
        high, low = struct.unpack_from("=II", handles.of(fd), 8)
        os.getxattr(root, WATCH + b"%d.%d.%d" % (high << 32 | low, inotify.IN_ALL_EVENTS, 60_000 + (time.time() - since) * 1000))
        return Missed.unpack(value).mask if (value := os.getxattr(root, MISSED)) else 0
    finally:
        os.close(fd)


def later_tick(probe: Path) -> None:
    """Wait until the file system's coarse clock has passed the present."""
    now = time.time_ns()
    until(lambda: probe.touch() or probe.stat().st_ctime_ns > now, "the clock has ticked")


@pytest.mark.parametrize(
    ("watched", "other", "event"),
    [
        ("d/file", lambda d: (d / "file").write_text("other"), inotify.IN_MODIFY),
        ("d", lambda d: (d / "file").write_text("other"), inotify.IN_MODIFY),
        ("d", lambda d: (d / "old").unlink(), inotify.IN_DELETE),
        ("d/file", lambda d: None, 0),
        ("d", lambda d: None, 0),
    ],
)
def test_the_guests_own_changes_neither_hide_nor_feign_anothers(
    home: Home, host: Host, watched: str, other: Callable[[Path], object], event: int
) -> None:
    guest, since = Path(f"/proc/{host.pid}/root{host.here}"), time.time()
    (guest / "d").mkdir()
    for name in ("file", "old"):
        (guest / "d" / name).write_text("guest")
    later_tick(Path(home.here, "probe"))
    other(Path(home.here, "d"))
    (guest / "d/file").write_text("guest again")
    (guest / "new").write_text("guest")
    (guest / "new").rename(guest / "d/new")
    found = missed(f"/proc/{host.pid}/root{host.root}", guest / watched, since)
    assert found & event if event else not found
