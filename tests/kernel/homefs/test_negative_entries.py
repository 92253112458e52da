"""The host's kernel caches the names that are missing in the system's directories, and a change there waits for them to expire."""

import os
import time

import pytest

from tests.support.kernel.home_changes import APPEARS, SLOW_INVALIDATIONS
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_SYSTEM = """
import re
from mig.homefs.coherence import negative_entries
negative_entries._SYSTEM = re.compile(".*/usr/")
"""
_WAITS = """
import resource
def waits(name):
    before = resource.getrusage(resource.RUSAGE_SELF)
    for _ in range(200): os.path.lexists(name)
    after = resource.getrusage(resource.RUSAGE_SELF)
    return after.ru_nvcsw + after.ru_nivcsw - before.ru_nvcsw - before.ru_nivcsw
"""


@pytest.fixture
def guest(request, relay_build, tmp_path):
    """A guest whose kernel knows that ``usr/d/it.h`` is missing."""
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS + _SYSTEM + getattr(request, "param", ""), writes_behind=True) as g:
        (d := g.here / "usr" / "d").mkdir(parents=True)
        (d / "there").write_text("old")
        (g.here / "news").write_text("old")
        os.utime(d, (1, 1))
        g.do(_WAITS + "news = os.open('news', os.O_RDONLY)")
        until(lambda: g.ask("waits('usr/d/it.h')") == 0)
        yield g


@pytest.mark.parametrize("case", ["create", "directory", "forbid"])
def test_a_change_is_seen_after_the_barrier(guest, case):
    change, expected = APPEARS[case]
    change(guest.here / "usr" / "d")
    assert guest.ask("read('usr/d/it.h')") == expected


@pytest.mark.parametrize("relay_build", ["sanitized"], indirect=True)
def test_a_mount_above_the_directory_is_seen(guest):
    guest.home.run('libc.mount("tmpfs", "usr", "tmpfs", 0, "mode=755"); os.mkdir("usr/d"); open("usr/d/it.h", "w").write("new")')
    assert guest.ask("os.mkdir('lock'), read('usr/d/it.h')") == [None, "new"]


@pytest.mark.parametrize("learn", ["os.mkdir('lock')", "os.read(news, 3)", "os.listdir('usr/d')"])
def test_a_reply_orders_a_new_name(guest, learn):
    (guest.here / "usr" / "d" / "it.h").write_text("new")
    (guest.here / "news").write_text("new")
    assert guest.ask(f"[{learn}, read('usr/d/it.h')][1]", barrier=False) == "new"


def test_a_change_among_lost_events_is_seen(guest):
    with open("/proc/sys/fs/inotify/max_queued_events") as limit:
        os.utime(guest.here / "news")
        time.sleep(0.05)  # the event thread's last read
        for n in range(int(limit.read()) + 100):
            os.utime(guest.here / ("news", "log")[n % 2])
    (guest.here / "usr" / "d" / "it.h").write_text("new")
    assert guest.ask("read('usr/d/it.h')") == "new"


@pytest.mark.parametrize("guest", ["negative_entries.ARRIVED_S = -protocol.MISSING_S"], ids=["expired"], indirect=True)
def test_a_dentry_that_outlives_its_lease_is_invalidated(guest):
    """The kernel starts the timeout when the caller runs again, however late that is."""
    (guest.here / "usr" / "d" / "it.h").write_text("new")
    assert guest.ask("read('usr/d/it.h')") == "new"
