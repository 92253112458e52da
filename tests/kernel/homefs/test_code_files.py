"""Closing a header or library does not wait for home, and locks on such a file still work."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from mig.homefs import protocol as p
from mig.homefs.guest import Guest
from tests.support.kernel.homefs_host import Host
from tests.support.kernel.homefs_locks import eventually
from tests.support.kernel.request_counts import CountingHome
from tests.support.waiting import PATIENCE

AS_USER = "os.setgid(1000); os.setuid(1000)"
PROBE = """
    try: fcntl.lockf(os.open("it.h", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB); say("free")
    except BlockingIOError: say("taken")
"""


@pytest.fixture
def home() -> Iterator[CountingHome]:
    """On a loaded machine a RELEASE may take longer than a lock request usually waits for it."""
    h = CountingHome(f"from mig.homefs.locks import table; table.CLOSING_S = {PATIENCE}")
    try:
        yield h
    finally:
        h.end()


@pytest.fixture
def host(home: CountingHome) -> Host:
    home.ask("guest", guest=Guest(1000, 1000, frozenset({1000}), frozenset({1000})).to_map())
    home.run('for name in ("it.h", "libit.so.1", "data"): open(name, "w").write(name); os.chown(name, 1000, 1000)')
    return home.host(checked=False)


def test_only_code_that_is_read_is_closed_without_a_flush(home: CountingHome, host: Host) -> None:
    guest = host.start(f"""
        {AS_USER}
        for name, mode in ("it.h", "r"), ("libit.so.1", "r"), ("data", "r"), ("it.h", "r+"):
            with open(name, mode) as f: assert f.read() == name
            say("closed"); sys.stdin.readline()
    """)
    flushes = []
    for _ in range(4):
        assert guest.line() == "closed"
        flushes.append(home.requests()[p.FLUSH])
        guest.go_on()
    guest.end()
    assert flushes == [0, 0, 1, 1]


@pytest.mark.parametrize("lock", ["flock", "lockf"])
def test_a_lock_is_free_for_the_guest_as_soon_as_it_has_closed_the_file(host: Host, lock: str) -> None:
    """The RELEASE that frees it may arrive after the next lock request."""
    host.run(f"""
        {AS_USER}
        (r, w), (back_r, back_w) = os.pipe(), os.pipe()
        if not os.fork():
            os.close(w)
            while os.read(r, 1):
                fd = os.open("it.h", os.O_RDONLY); fcntl.{lock}(fd, fcntl.LOCK_SH); os.close(fd); os.write(back_w, b"!")
            os._exit(0)
        fd = os.open("it.h", os.O_RDWR)
        for _ in range(100):
            os.write(w, b"!"); os.read(back_r, 1)
            fcntl.{lock}(fd, fcntl.LOCK_EX | fcntl.LOCK_NB); fcntl.{lock}(fd, fcntl.LOCK_UN)
    """)


@pytest.mark.thorough
def test_a_record_lock_holds_until_the_file_is_closed(home: CountingHome, host: Host) -> None:
    guest = host.start(f"""
        {AS_USER}
        fd = os.open("it.h", os.O_RDONLY); fcntl.lockf(fd, fcntl.LOCK_SH); say("locked"); sys.stdin.readline()
        open("it.h").close(); say("closed another"); sys.stdin.readline()
        fcntl.lockf(fd, fcntl.LOCK_SH); os.close(fd); say("closed"); sys.stdin.readline()
    """)
    assert (guest.line(), home.run(PROBE)) == ("locked", "taken")
    guest.go_on()
    assert (guest.line(), home.run(PROBE)) == ("closed another", "free")
    guest.go_on()
    assert guest.line() == "closed"
    eventually(lambda: home.run(PROBE), "free")
    guest.end()
