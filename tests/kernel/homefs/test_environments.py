"""A user's conda environment, virtualenv or node_modules is cached like the system's software, although the guest itself may change it."""

import mmap
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.homefs import protocol as p
from mig.homefs.node import CacheTimeouts
from tests.support.kernel.home_changes import CHANGES, SLOW_INVALIDATIONS, put
from tests.support.kernel.relayed_host import AS_USER, RelayedGuest
from tests.support.lab.helpers import GUESTS
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.parametrize("relay_build", ["sanitized"], indirect=True)]

_NEVER_RECENT = """
from mig.homefs.coherence import cached_entries, host_cache, installed
installed.QUIET_S = cached_entries.BUSY_S = host_cache.BUSY_S = 0
"""
_SLOW_PROBES = """
import os, time
from mig.kernel import openers
def has_no_writer(fd):
    if taken := openers.take_lease(fd):
        os.makedirs({flag!r}, exist_ok=True)
        time.sleep(0.5)
        openers.drop_lease(fd)
    return taken
openers.has_no_writer = has_no_writer
"""
_TREE_STATE = f"""
import contextlib, io, os, sys
def tree_state(verb, seed=0):
    sys.argv, out = ["", verb, ".", str(seed)], io.StringIO()
    with contextlib.chdir("site-packages"), contextlib.redirect_stdout(out):
        exec({(GUESTS / "tree_state.py").read_text()!r}, {{}})
    return out.getvalue()
"""


def install(guest, names):
    """Give the user old files with these names, and have the guest read each once."""
    for name in names:
        (guest.here / name).parent.mkdir(parents=True, exist_ok=True)
        put(guest.here / name, "old")
    for path in guest.here.glob("**/*"):
        os.utime(path, (1, 1))
    time.sleep(0.05)  # until the timestamps are reliable
    assert guest.ask(f"[read(name) for name in {names}]") == ["old"] * len(names)
    guest.do(f"[os.open(name, os.O_PATH) for name in {names}]")  # or the kernel may reclaim their inodes


def asks_home(guest, name):
    guest.do(f"d = os.open({os.path.dirname(name)!r}, os.O_PATH)")
    guest.home.requests()
    guest.do(f"os.close(os.open({os.path.basename(name)!r}, os.O_RDONLY, dir_fd=d))")
    return bool(guest.home.requests().keys() & {p.LOOKUP, p.OPEN})


@pytest.fixture
def guest(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, SLOW_INVALIDATIONS) as g:
        yield g


def test_only_code_in_an_environment_outlasts_the_usual_timeout(guest):
    cached = ["conda/lib/libm.so.6", "venv/site-packages/a/b.py", "node_modules/a/package.json", "R/x86_64-pc-linux-gnu-library/a.rdb"]
    others = ["conda/conda-meta/history", "venv/site-packages/a/table.csv", "project/it.h", "project/main.py"]
    install(guest, cached + others)
    time.sleep(CacheTimeouts().stable_s + 1)
    assert [name for name in cached + others if asks_home(guest, name)] == others


def test_each_change_at_home_is_seen(guest):
    install(guest, [f"site-packages/{case}/it.h" for case in CHANGES])
    for case, (change, expected) in CHANGES.items():
        change(guest.here / "site-packages" / case)
        assert (case, guest.ask(f"read('site-packages/{case}/it.h')")) == (case, expected)


def test_many_open_libraries_leave_room_for_other_opens_and_stay_readable(guest):
    install(guest, names := [f"site-packages/{n}.so" for n in range(300)])
    guest.do(f"fds = [os.open(name, os.O_RDONLY) for name in {names[1:]}]")
    assert not asks_home(guest, names[0])
    guest.do(f"[os.close(fd) for fd in fds[::2]]; fds[::2] = [os.open(name, os.O_RDONLY) for name in {names[1::2]}]")
    guest.do(f"[os.unlink(name) for name in {names}]; [os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED) for fd in fds]")
    assert guest.ask("[os.read(fd, 9).decode() for fd in fds]") == ["old"] * 299


def test_only_writers_at_home_revoke_an_open(guest):
    install(guest, [name := "site-packages/it.py"])

    def survives_a_reader():
        asks_home(guest, name)
        time.sleep(0.1)  # for the RELEASE
        return (guest.here / name).read_text() == "old" and not asks_home(guest, name)

    until(survives_a_reader)
    with (guest.here / name).open("r+b") as f, mmap.mmap(f.fileno(), 3) as mapping:
        mapping[:] = b"new"
        assert guest.ask(f"read({name!r})") == "new"


def test_a_nonblocking_writer_does_not_meet_the_lease_of_a_probe(relay_build, tmp_path):
    with RelayedGuest.served(tmp_path, _SLOW_PROBES.format(flag=str(tmp_path / "probing"))) as guest, ThreadPoolExecutor() as pool:
        install(guest, [name := "site-packages/it.h"])

        def is_probing():
            if not (found := (tmp_path / "probing").exists()):
                pool.submit(lambda: (guest.here / name).read_text())
            return found

        time.sleep(0.1)  # for the RELEASE
        until(is_probing)
        CHANGES["nonblocking"][0](guest.here / "site-packages")
        assert guest.ask(f"read({name!r})") == "new"


@pytest.mark.parametrize("turns", [15, pytest.param(400, marks=pytest.mark.long)])
def test_the_guest_agrees_with_home_after_random_changes_by_either(relay_build, tmp_path, turns):
    def at_home(call):
        return guest.home.run(f"{_TREE_STATE}import hashlib, mmap, random, shutil\n{AS_USER}\nsay(repr({call}))")

    with RelayedGuest.served(tmp_path, _NEVER_RECENT, writes_behind=True) as guest:
        guest.do(_TREE_STATE + "os.mkdir('site-packages')")
        chance = random.Random(turns)
        for turn in range(turns):
            chance.choice([guest.ask, at_home])(f"tree_state('change', {turn})")
            assert repr(guest.ask("tree_state('show')")) == at_home("tree_state('show')"), turn
