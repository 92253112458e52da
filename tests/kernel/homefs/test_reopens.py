"""A guest that closes a file and opens it again at once keeps its handle at home, and notices nothing of that."""

import fcntl
import os

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_LOOPS = """
def append(text, name="it"):
    try: fd = os.open(name, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    except OSError as e: return errno.errorcode[e.errno]
    os.write(fd, text.encode()); os.close(fd)
def peek(name="it"):
    try: fd = os.open(name, os.O_RDONLY)
    except OSError as e: return errno.errorcode[e.errno]
    try: return os.read(fd, 100).decode()
    finally: os.close(fd)
"""


@pytest.fixture
def guest(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, writes_behind=True) as g:
        g.do(_LOOPS + "append('old')")
        yield g


def opens(guest, call):
    """Return how many of 50 calls have waited for an OPEN."""
    guest.home.requests()
    guest.do(f"for n in range(50): {call}")
    return guest.home.requests()[p.OPEN]


@both_builds
def test_appends_in_a_loop_arrive_in_order(guest):
    rounds = []
    until(lambda: rounds.append(1) or opens(guest, "append(f' {n}')") < 25)
    assert (guest.here / "it").read_text().split() == ["old", *map(str, range(50))] + [str(n) for n in range(50)] * (len(rounds) - 1)


@both_builds
def test_reads_in_a_loop_begin_at_the_start_and_the_file_is_closed_afterwards(guest):
    until(lambda: opens(guest, "assert peek() == 'old'") < 5)
    with open(guest.here / "it") as f:
        until(lambda: _is_only_opener(f))


def _is_only_opener(f):
    try:
        fcntl.fcntl(f, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except BlockingIOError:
        return False
    return fcntl.fcntl(f, fcntl.F_SETLEASE, fcntl.F_UNLCK) == 0


def _replace(path):
    path.with_name("other").write_text("new")
    path.with_name("other").rename(path)


@pytest.mark.parametrize(
    ("change", "seen"),
    [
        (lambda path: path.write_text("new"), "new"), (_replace, "new"), (lambda path: path.unlink(), "ENOENT"),
        (lambda path: path.chmod(0), "EACCES"), (lambda path: os.truncate(path, 1), "o"),
    ],
    ids=["write", "replace", "unlink", "chmod", "truncate"],
)  # fmt: skip
def test_a_change_at_home_ends_it(guest, change, seen):
    (guest.here / "it").chmod(0o644)
    until(lambda: opens(guest, "peek()") < 5)
    change(guest.here / "it")
    assert guest.ask("peek()") == seen


@pytest.mark.parametrize(("call", "flags"), [("peek()", os.O_RDONLY), ("append('x')", os.O_WRONLY | os.O_APPEND)])
def test_the_guests_own_chmod_ends_it(guest, call, flags):
    until(lambda: opens(guest, call) < 25)
    guest.do(f"{call}; fd = os.open('it', {flags}); os.chmod('it', 0); os.close(fd); result = {call}")
    assert guest.ask("result") == "EACCES"


def test_a_close_frees_a_lock(guest):
    until(lambda: opens(guest, "peek()") < 5)
    guest.do("fcntl.flock(fd := os.open('it', os.O_RDONLY), fcntl.LOCK_EX); os.close(fd); fd = os.open('it', os.O_RDONLY); os.statvfs('.')")
    with open(guest.here / "it") as f:
        fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB)
        guest.do("try: fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB); taken = True\nexcept BlockingIOError: taken = False")
    assert not guest.ask("taken")


def test_each_open_goes_home_while_a_program_there_writes_the_file(guest):
    with open(guest.here / "it", "a"):
        assert opens(guest, "peek()") == opens(guest, "append('x')") == 50
