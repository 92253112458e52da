"""Programs at home see a PID as the holder of a guest's record lock. They may signal it, and kill(-1) would reach all their processes."""

from __future__ import annotations

import os
import signal

import pytest

from mig.kernel import procfs, syscalls
from tests.support.kernel.homefs_host import LOGS_WARNINGS, Home, Host, home, host, served
from tests.support.kernel.homefs_locks import eventually
from tests.support.waiting import PATIENCE, until

__all__ = ["home", "host"]

HOLD = 'f = open("file", "a+"); fcntl.lockf(f, fcntl.LOCK_EX, 10, {0}); say("held"); sys.stdin.readline()'


def holder(home: Home, start: int = 0) -> int | None:
    """The ``l_pid`` of the lock on that byte."""
    kind, *_, pid = home.run(f"""
        asked = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, {start}, 1, 0)
        print(*struct.unpack("hhqqi4x", fcntl.fcntl(open("file", "r+"), fcntl.F_GETLK, asked)))
    """).split()
    return None if kind == "2" else int(pid)


def test_the_file_server_is_named_for_each_owner_and_after_a_move(home: Home, host: Host) -> None:
    originals = [host.start(HOLD.format(start)) for start in (0, 10)]
    assert [o.line() for o in originals] == ["held", "held"]
    home.ask("hand over")
    other = home.host()
    copies = [other.start(HOLD.format(start)) for start in (0, 10)]
    assert [c.line() for c in copies] == ["held", "held"]
    home.ask("arrived")
    for original in originals:
        original.end()
    seen = holder(home), holder(home, 10)
    for copy in copies:
        copy.end()
    assert seen == (home.pid, home.pid) and holder(home) is None


@pytest.mark.parametrize("is_original", [False, True])
def test_it_is_named_for_a_lock_that_was_awaited(home: Home, host: Host, is_original: bool) -> None:
    first = home.start(HOLD.format(0))
    assert first.line() == "held"
    if is_original:
        home.ask("inherit", pids=[first.pid])
    second = host.start(HOLD.format(0))
    until(lambda: "->" in "".join(line for line in locks() if f":{os.stat(home.here + '/file').st_ino} " in line))
    first.end()
    assert second.line() == "held"
    try:
        eventually(lambda: holder(home, 5), home.pid)
    finally:
        second.end()


def locks() -> list[str]:
    with open("/proc/locks") as file:
        return file.readlines()


def test_a_read_lock_stays_when_another_descriptor_adds_a_write_lock(home: Home, host: Host) -> None:
    guest = host.start("""
        w = open("file", "a"); r = open("file")
        fcntl.lockf(r, fcntl.LOCK_SH, 1, 0); fcntl.lockf(w, fcntl.LOCK_EX, 1, 5); say("held"); sys.stdin.readline()
    """)
    assert guest.line() == "held"
    seen = holder(home), holder(home, 5)
    guest.end()
    assert seen == (home.pid, home.pid) and holder(home) is holder(home, 5) is None


def test_a_deadlock_with_a_process_at_home_is_reported(home: Home, host: Host) -> None:
    guest = host.start(HOLD.format(0) + "; import signal; signal.alarm(10); say(fails(fcntl.lockf, f, fcntl.LOCK_EX, 10, 10))")
    assert guest.line() == "held"
    other = home.start(HOLD.format(10) + "; fcntl.lockf(f, fcntl.LOCK_EX, 10, 0)")
    assert other.line() == "held"
    other.go_on()
    until(lambda: any("->" in line and f" {other.pid} " in line for line in locks()))
    guest.go_on()
    seen = guest.line()
    guest.communicate()
    other.end()
    assert seen == "EDEADLOCK"


def test_a_signal_for_the_holder_frees_no_lock() -> None:
    with served(LOGS_WARNINGS) as home:
        guest = home.host().start(HOLD.format(0))
        assert guest.line() == "held"
        try:
            for number in (signal.SIGTERM, signal.SIGHUP):
                os.kill(home.pid, number)
                until(lambda number=number: f"{number.name} was sent to its file server" in home.log.read_text())
            assert holder(home) == home.pid
        finally:
            guest.end()
        os.kill(home.pid, signal.SIGTERM)
        assert home.proc.wait(PATIENCE) == -signal.SIGTERM


def test_a_signal_is_handled_although_it_does_not_wake_the_main_thread() -> None:
    """As when it comes just before that thread blocks. Only the main thread runs Python's handlers."""
    with served(LOGS_WARNINGS) as home:
        guest = home.host().start(HOLD.format(0))
        assert guest.line() == "held"
        try:
            oldest = next(t for t in procfs.threads(home.pid)[1:] if not procfs.status(home.pid, t).sig_blocked >> signal.SIGTERM - 1 & 1)
            syscalls.signal_thread(oldest, signal.SIGTERM, home.pid)
            until(lambda: "SIGTERM was sent to its file server" in home.log.read_text())
        finally:
            guest.end()


def test_without_a_thread_the_lock_is_held_with_a_warning() -> None:
    with served(LOGS_WARNINGS + "from mig.homefs.locks import owner_thread; owner_thread.MAX_THREADS = 0") as home:
        guest = home.host().start(HOLD.format(0))
        assert guest.line() == "held"
        seen = holder(home)
        guest.end()
        assert seen == -1 and "as process -1" in home.log.read_text()
