"""Files that a guest keeps reopening stay open at home in between, and each open still sees what home's would."""

import fcntl
import mmap
import os
import random
import shutil
import subprocess
import time

import pytest

from mig.homefs import protocol as p
from tests.support.kernel.home_changes import SLOW_INVALIDATIONS
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.kernel.relays import both_builds
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_NAMES = ["a", "b", "c"]


@pytest.fixture
def guest(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS, writes_behind=True) as g:
        for name in _NAMES:
            _create(g.here / name, "old")
        yield g


def _create(path, text):
    path.write_text(text)
    os.chown(path, 1000, 1000)


def make_idle(guest, call="[read(name) for name in 'abc']"):
    """Repeat ``call``, with a request to home each time, until none of its opens goes there."""

    def opens():
        guest.home.requests()
        guest.do(f"for _ in range(20): {call}; os.statvfs('.')")
        return guest.home.requests()[p.OPEN]

    until(lambda: opens() == 0)


def open_at_home(guest):
    """Return the names of the test's files that the server has open other than by ``O_PATH``."""
    found = set()
    for fd in os.listdir(fds := f"/proc/{guest.home.pid}/fd"):
        try:
            with open(f"{fds}info/{fd}") as info:
                flags, path = int(info.read().split()[3], 8), os.readlink(f"{fds}/{fd}")
        except FileNotFoundError:
            continue
        if not flags & os.O_PATH and os.path.dirname(path) == str(guest.home.here):
            found.add(os.path.basename(path))
    return found - {"log"}  # the server's own


@both_builds
def test_files_that_are_read_in_turn_need_no_request_and_are_closed_soon(guest):
    make_idle(guest)
    guest.do("for _ in range(20): assert [read(name) for name in 'abc'] == ['old'] * 3")
    assert guest.home.requests()[p.READ] < 20
    until(lambda: not open_at_home(guest))


def test_a_file_that_is_read_once_is_closed_by_the_next_request(guest):
    guest.do("read('a'); time.sleep(0.02); os.statvfs('.')")
    assert "a" not in open_at_home(guest)


@both_builds
def test_more_files_than_the_relay_keeps(guest):
    for n in range(300):
        _create(guest.here / f"f{n}", str(n))
    guest.do("for _ in range(4):\n    for n in range(300): assert [read(f'f{n}'), read('a'), read(f'f{n}')] == [str(n), 'old', str(n)]")
    until(lambda: not open_at_home(guest))


def _replace(path):
    _create(path.with_name("other"), "new")
    path.with_name("other").rename(path)


def _store(path):
    with open(path, "r+b") as f, mmap.mmap(f.fileno(), 0) as mapped:
        mapped[:] = b"new"


def _write_without_blocking(path):
    with open(os.open(path, os.O_WRONLY | os.O_NONBLOCK), "w") as f:
        f.write("new")


_HOMES_CHANGES = {
    "write": (lambda path: path.write_text("new"), "new"), "store": (_store, "new"), "O_NONBLOCK": (_write_without_blocking, "new"),
    "replace": (_replace, "new"), "unlink": (lambda path: path.unlink(), "ENOENT"), "chmod": (lambda path: path.chmod(0), "EACCES"),
    "truncate": (lambda path: os.truncate(path, 1), "o"),
}  # fmt: skip
_OWN_CHANGES = {
    "write": ("with open('a', 'w') as f: f.write('new')", "new"), "append": ("with open('a', 'a') as f: f.write('er')", "older"),
    "replace": ("with open('c', 'w') as f: f.write('new')\nos.rename('c', 'a')", "new"), "unlink": ("os.unlink('a')", "ENOENT"),
    "chmod": ("os.chmod('a', 0)", "EACCES"), "truncate": ("os.truncate('a', 1)", "o"),
    "ACL": ("os.setxattr('a', 'system.posix_acl_access', bytes.fromhex('02000000' + '%02x000000ffffffff' * 3 % (1, 4, 32)))", "EACCES"),
}  # fmt: skip


def _reset(guest):
    for name in _NAMES:
        (guest.here / name).unlink(missing_ok=True)
        _create(guest.here / name, "old")
    make_idle(guest)


def test_the_next_open_sees_a_change_at_home(guest):
    for case, (change, seen) in _HOMES_CHANGES.items():
        _reset(guest)
        change(guest.here / "a")
        assert guest.ask("read('a')") == seen, case


def test_the_next_open_sees_the_guests_own_change(guest):
    for case, (change, seen) in _OWN_CHANGES.items():
        _reset(guest)
        guest.do(f"{change}\nresult = read('a')")
        assert guest.ask("result") == seen, case


def test_a_close_frees_a_lock(guest):
    make_idle(guest)
    guest.do("f = open('a'); fcntl.flock(f, fcntl.LOCK_EX); f.close(); os.statvfs('.')")
    with open(guest.here / "a") as f:
        fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_any_close_frees_a_record_lock(guest):
    make_idle(guest)
    guest.do("f = open('a', 'r+'); fcntl.lockf(f, fcntl.LOCK_EX); read('a'); os.statvfs('.')")
    with open(guest.here / "a", "r+") as f:
        fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_an_open_file_keeps_its_delegation_while_many_others_are_opened(guest):
    guest.do("fd = os.open('a', os.O_RDONLY)\nfor n in range(600): os.close(os.open(f'new{n}', os.O_CREAT | os.O_WRONLY))")
    guest.home.requests()
    guest.do("for _ in range(20): os.close(os.dup(fd))")
    assert not guest.home.requests()[p.FLUSH]


def test_a_script_is_executed_without_an_open_and_in_its_current_version(guest):
    _create(script := guest.here / "script", "#!/bin/sh\nexit 1\n")
    script.chmod(0o755)
    make_idle(guest, "os.posix_spawn('./script', ['script'], {}); os.wait()")
    script.write_text("#!/bin/sh\nexit 2\n")
    assert guest.ask("os.system('./script')") == 2 << 8


def test_each_exec_of_a_binary_goes_home(guest):
    shutil.copy("/bin/true", guest.here / "program")
    time.sleep(0.05)  # until the timestamps are reliable
    guest.home.requests()
    guest.do("for _ in range(20): os.posix_spawn('./program', ['true'], {}); os.wait(); os.statvfs('.')")
    assert guest.home.requests()[p.OPEN] >= 20
    subprocess.run(["cp", "/bin/false", guest.here / "program"], check=True)
    assert guest.ask("os.system('./program')") == 256


@pytest.mark.parametrize("seed", range(3))
def test_random_changes_on_both_sides(guest, seed):
    rng, model = random.Random(seed), dict.fromkeys(_NAMES, "old")
    for step in range(60):
        name, text = rng.choice(_NAMES), f"{step:03}"
        match rng.choice(["home writes", "home replaces", "guest writes", "guest replaces", "nothing"]):
            case "home writes":
                with open(guest.here / name, "r+") as f:
                    f.write(text)
            case "home replaces":
                _create(guest.here / "new", text)
                (guest.here / "new").rename(guest.here / name)
            case "guest writes":
                guest.do(f"with open({name!r}, 'r+') as f: f.write({text!r})")
            case "guest replaces":
                guest.do(f"with open('new', 'w') as f: f.write({text!r})\nos.rename('new', {name!r})")
            case _:
                text = model[name]
        model[name] = text
        assert guest.ask("[[read(name) for name in 'abc'] for _ in range(4)]") == [list(model.values())] * 4, step
