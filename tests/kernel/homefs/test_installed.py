"""A host caches installed software for longer than other files, and still sees each change of it."""

import fcntl
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from mig.homefs import protocol as p
from mig.homefs.node import CacheTimeouts
from mig.kernel import procfs
from tests.support.kernel.home_changes import CHANGES, GATE, SLOW_INVALIDATIONS
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.parametrize("relay_build", ["sanitized"], indirect=True)]

_TOP = """
from mig.homefs.coherence import installed
installed.is_top = lambda directory: directory.name == b"usr"
"""
_USUAL_S = CacheTimeouts().stable_s + 1
_MODULES = ["usr/d/it.h", "usr/d/It.pm", "usr/d/it.js", "usr/d/it.cmake"]
_OTHERS = ["usr/d/data", "usr/d/users.h", "usr/d/writable.h", "usr/d/recent.h", "usr/users/it.h", "srv/d/it.h"]


@pytest.fixture
def guest(relay_build, tmp_path):
    """A guest that has read a header for each kind of change, and some other files, longer ago than the usual timeout."""
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS + _TOP + GATE.format(gate=str(tmp_path / "gate"))) as g:
        names = [*(f"usr/{case}/it.h" for case in CHANGES), "usr/d/it.h", "usr/d/module.py", *_OTHERS]
        for name in names:
            (g.here / name).parent.mkdir(parents=True, exist_ok=True)
            (g.here / name).write_text("old")
        for path in (*g.here.glob("usr/**/*"), *g.here.glob("srv/**/*")):
            os.utime(path, None if path.name == "recent.h" else (1, 1))
        for name in ("usr/d/users.h", "usr/users"):
            os.chown(g.here / name, 1000, 1000)
        (g.here / "usr/d/writable.h").chmod(0o666)
        time.sleep(0.05)  # until the timestamps are reliable
        assert g.ask(f"[read(name) for name in {names} * 3]") == ["old"] * 3 * len(names)
        g.ask(f"[os.stat(name) for name in {names}]")
        time.sleep(_USUAL_S)
        yield g


def test_only_installed_software_outlasts_the_usual_timeout(guest):
    def asks_home(name):
        guest.do(f"d = os.open({os.path.dirname(name)!r}, os.O_PATH)")
        guest.home.requests()
        guest.ask(f"os.stat({os.path.basename(name)!r}, dir_fd=d)")
        return bool(guest.home.requests().keys() & {p.LOOKUP, p.GETATTR})

    guest.home.requests()
    guest.ask("os.stat('usr/d/it.h')")
    assert guest.home.requests()[p.LOOKUP] == 1, "for usr, which makes a path wait for an unreachable home"
    assert [name for name in ("usr/d/it.h", "usr/d/module.py", *_OTHERS) if asks_home(name)] == _OTHERS


def test_each_change_is_seen(guest):
    for case, (change, expected) in CHANGES.items():
        change(guest.here / "usr" / case)
        assert (case, guest.ask(f"read('usr/{case}/it.h')")) == (case, expected)
    (guest.here / "usr/d/module.py").write_text("longer")
    assert guest.ask("os.stat('usr/d/module.py').st_size") == 6
    guest.home.run('libc.mount("tmpfs", "usr/d", "tmpfs", 0, "mode=755"); open("usr/d/it.h", "w").write("new")')
    assert guest.ask("os.mkdir('lock'), read('usr/d/it.h')") == [None, "new"]


def test_input_waits_for_a_silent_host_beyond_the_usual_timeout(guest):
    with ThreadPoolExecutor() as pool:
        guest.host.proc.send_signal(signal.SIGSTOP)
        try:
            until(lambda: all(procfs.state(thread) in ("T", None) for thread in procfs.threads(guest.host.pid)))
            (guest.here / "usr/d/it.h").unlink()
            barrier = pool.submit(guest.home.pass_barrier)
            assert not wait([barrier], _USUAL_S + 1).done
        finally:
            guest.host.proc.send_signal(signal.SIGCONT)
        barrier.result()
    assert guest.ask("read('usr/d/it.h')", barrier=False) == "ENOENT"


def test_a_reply_waits_until_what_has_changed_is_invalidated_or_has_timed_out(guest, tmp_path):
    guest.do("d = os.open('usr/d', os.O_PATH)")
    with ThreadPoolExecutor() as pool, open(tmp_path / "gate", "w") as gate:
        assert guest.ask("os.path.exists('srv/d/it.h')")
        fcntl.flock(gate, fcntl.LOCK_EX)
        (guest.here / "srv/d/it.h").unlink()
        assert guest.ask("os.mkdir('lock'), os.path.exists('srv/d/it.h')", barrier=False) == [None, False]
        (guest.here / "usr/d/module.py").write_text("longer")
        size = pool.submit(guest.ask, "os.rmdir('lock') or os.stat('module.py', dir_fd=d).st_size", barrier=False)
        wait([size], _USUAL_S + 1)
        fcntl.flock(gate, fcntl.LOCK_UN)
        assert size.result() == 6


@pytest.fixture
def first_use(relay_build, tmp_path):
    """A guest that has read some modules and a part of a large library once, after which its keeper has begun a new epoch."""
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS + _TOP, writes_behind=True) as g:
        for name in (names := [*(f"usr/{case}/it.h" for case in CHANGES), *_MODULES]):
            (g.here / name).parent.mkdir(parents=True, exist_ok=True)
            (g.here / name).write_text("old")
        (g.here / "usr/d/lib.so").write_bytes(bytes(4 << 20))
        for path in g.here.glob("usr/**/*"):
            os.utime(path, (1, 1))
        time.sleep(0.05)  # until the timestamps are reliable
        assert g.ask(f"[read(name) for name in {names}]") == ["old"] * len(names)
        g.do("fd = os.open('usr/d/lib.so', os.O_RDONLY); os.pread(fd, 1, 1 << 20); os.pread(fd, 1, 2 << 20); os.close(fd)")
        g.host.run("os.listdir('.')")
        yield g


def test_the_second_use_needs_no_request(first_use):
    first_use.do("d = os.open('usr/d', os.O_PATH)")
    first_use.home.requests()
    names = [*map(os.path.basename, _MODULES), "lib.so"]
    first_use.do(f"for name in {names}: os.fstat(fd := os.open(name, os.O_RDONLY, dir_fd=d)); os.close(fd)")
    assert not first_use.home.requests().keys() & {p.OPEN, p.GETATTR}


def test_each_change_after_the_first_use_is_seen(first_use):
    for case, (change, expected) in CHANGES.items():
        change(first_use.here / "usr" / case)
        assert (case, first_use.ask(f"read('usr/{case}/it.h')")) == (case, expected)
    os.utime(first_use.here / "usr/d/lib.so", (2, 2))
    assert first_use.ask("os.stat('usr/d/lib.so').st_mtime") == 2
