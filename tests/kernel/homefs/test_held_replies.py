"""While invalidations are delayed, no reply overtakes them, and a reply that has waited for them leaves nothing stale in the cache."""

import fcntl
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from mig.homefs.coherence.cached_entries import ARRIVED_S
from mig.homefs.node import CacheTimeouts
from tests.support.kernel.home_changes import GATE, SLOW_INVALIDATIONS, put, replace_file
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_SLOW_MKDIR = """
import fcntl, threading
from mig.homefs.operations import Deferred, Operations
def mkdir(self, r, inner=Operations.mkdir, gate=open({gate!r}, "w")):
    def wait(answer):
        fcntl.flock(gate, fcntl.LOCK_EX)
        self.in_order(answer)
    reply = inner(self, r)
    return Deferred(lambda answer: threading.Thread(target=wait, args=(answer,)).start(), reply) if b"slow" in bytes(r.body) else reply
Operations.mkdir = mkdir
"""
"""A change with which ``mkdir slow`` keeps the lock of its directory on the host while the file ``gate`` is locked."""
_NOTE_HELD = """
from mig.homefs.coherence.invalidate import Invalidator
def after(self, answer, inner=Invalidator.after, held=open({held!r}, "ab", 0), **how):
    held.write(b".")
    inner(self, answer, **how)
def notify(self, *what, inner=Invalidator.notify, held=open({held!r}, "ab", 0), **how):
    inner(self, *what, **how)
    held.write(b"!")
Invalidator.after, Invalidator.notify = after, notify
"""
"""A change with which the file ``held`` gets a "." for each reply that may wait, and a "!" for each batch of invalidations."""
_SLOW_REPLIES = """
import fcntl
from mig.homefs.channel import Channel
class Slow:
    gate, held = open({gate!r}, "w"), open({held!r}, "ab", 0)
    def __init__(self, sock): self.sock, self.recv_into = sock, sock.recv_into
    def sendall(self, reply):
        if len(reply) == protocol.OUT_HEADER.size + protocol.ENTRY_SIZE:
            self.held.write(b".")
            fcntl.flock(self.gate, fcntl.LOCK_EX); fcntl.flock(self.gate, fcntl.LOCK_UN)
        self.sock.sendall(reply)
Channel.__init__ = lambda self, sock, *rest, inner=Channel.__init__: inner(self, Slow(sock), *rest)
"""
"""A change with which an entry stays on its way to the host while ``gate`` is locked, as after packet loss.  ``held`` then gets a "."."""
_SLOW_READS = """
import fcntl
from mig.homefs.operations import Operations
def read(self, r, inner=Operations.read, gate=open({gate!r}, "w"), held=open({held!r}, "ab", 0)):
    held.write(b".")
    fcntl.flock(gate, fcntl.LOCK_EX); fcntl.flock(gate, fcntl.LOCK_UN)
    return inner(self, r)
Operations.read = read
"""
"""A change with which a READ waits while ``gate`` is locked.  ``held`` then gets a "."."""
_INODE_WAIT_S = 3.0  # INODE_WAIT_MS in mig/homefs/client/pump.c


def test_a_reply_under_a_lock_follows_invalidations_behind_a_blocked_entry(tmp_path):
    change = SLOW_INVALIDATIONS + _SLOW_MKDIR.format(gate=str(tmp_path / "gate"))
    with RelayedGuest.served(tmp_path, change) as guest, open(tmp_path / "gate", "w") as gate:
        for name in ("locked", "other"):
            put(guest.here / name / "it.h", "old")
        fcntl.flock(gate, fcntl.LOCK_EX)
        assert guest.ask("read('locked/it.h'), read('other/new')") == ["old", "ENOENT"]
        guest.do("(t := __import__('threading').Thread(target=os.mkdir, args=['locked/slow'])).start()")
        until((guest.here / "locked/slow").exists, "the mkdir")
        replace_file(guest.here / "locked")
        guest.ask("os.mkdir('first')", barrier=False)
        (guest.here / "other/new").touch()
        guest.ask("os.mkdir('lock')", barrier=False)
        assert guest.ask(f"ctypes.CDLL(None).open(b'other/new', {os.O_PATH})", barrier=False) >= 0  # an OPEN would wait for the entry
        fcntl.flock(gate, fcntl.LOCK_UN)
        assert guest.ask("t.join() or read('locked/it.h')") == "new"
        assert "has not acknowledged" not in guest.home.log.read_text()


@pytest.fixture
def stalled(tmp_path):
    """A guest with ``d/it.h`` not looked up yet, and the gate behind which an invalidation of another file is stalled."""
    change = GATE.format(gate=str(tmp_path / "gate")) + _NOTE_HELD.format(held=str(tmp_path / "held"))
    with RelayedGuest.served(tmp_path, change) as guest, open(tmp_path / "gate", "w") as gate:
        for name in ("d/it.h", "other.h"):
            put(guest.here / name, "old")
        guest.do("d = os.open('d', os.O_RDONLY); os.stat('other.h')")
        guest.home.pass_barrier()
        fcntl.flock(gate, fcntl.LOCK_EX)
        (guest.here / "other.h").chmod(0o600)
        (tmp_path / "held").write_text("")
        yield guest, gate


_FINDS = "os.access('it.h', os.F_OK, dir_fd=d)"
_USES = {"lookup": "os.close(os.open('it.h', os.O_PATH, dir_fd=d))", "listing": "os.listdir(d)"}


@pytest.mark.parametrize("use", _USES)
def test_an_overdue_reply_is_not_cached_for_longer_than_home_has_recorded(stalled, use):
    guest, gate = stalled
    guest.ask(_USES[use], barrier=False)
    fcntl.flock(gate, fcntl.LOCK_UN)
    time.sleep(ARRIVED_S)  # until the record has expired
    (guest.here / "d/it.h").unlink()
    assert not guest.ask(_FINDS)


def test_an_overdue_reply_does_not_renew_an_entry_that_has_changed(stalled, tmp_path):
    guest, _ = stalled
    with ThreadPoolExecutor() as pool:
        found = pool.submit(guest.ask, f"{_USES['lookup']}, os.mkdir('lock', dir_fd=d), os.stat('it.h', dir_fd=d).st_size", barrier=False)
        until(lambda: "." in (tmp_path / "held").read_text(), "the lookup")
        put(guest.here / "d/new", "longer")
        (guest.here / "d/new").rename(guest.here / "d/it.h")
        assert found.result()[2] == 6


def test_a_held_reply_is_not_cached_if_its_own_invalidation_has_overtaken_it(stalled, tmp_path):
    guest, gate = stalled
    with ThreadPoolExecutor() as pool:
        used = pool.submit(guest.ask, _USES["lookup"], barrier=False)
        until(lambda: "." in (tmp_path / "held").read_text(), "the lookup")
        (guest.here / "d/it.h").chmod(0o600)
        until(lambda: ".!" in (tmp_path / "held").read_text(), "the invalidation")
        fcntl.flock(gate, fcntl.LOCK_UN)
        used.result()
    assert guest.ask("os.stat('it.h', dir_fd=d).st_mode & 0o777") == 0o600


@pytest.mark.parametrize("is_overtaken", [True, False], ids=["overtaken", "late"])
def test_an_entry_that_the_network_delays_is_not_cached_beyond_a_change(tmp_path, is_overtaken):
    change = _SLOW_REPLIES.format(gate=str(tmp_path / "gate"), held=str(tmp_path / "held"))
    with RelayedGuest.served(tmp_path, change) as guest, ThreadPoolExecutor() as pool, open(tmp_path / "gate", "w") as gate:
        put(guest.here / "d/it.h", "old")
        guest.do("d = os.open('d', os.O_PATH)")
        (tmp_path / "held").write_text("")
        fcntl.flock(gate, fcntl.LOCK_EX)
        used = pool.submit(guest.ask, _USES["lookup"], barrier=False)
        until((tmp_path / "held").read_text, "the reply")
        if is_overtaken:
            (guest.here / "d/it.h").chmod(0o600)
            guest.home.pass_barrier()
        else:
            time.sleep(CacheTimeouts().stable_s + ARRIVED_S)  # until home's record has expired
        fcntl.flock(gate, fcntl.LOCK_UN)
        used.result()
        if is_overtaken:
            assert guest.ask("os.stat('it.h', dir_fd=d).st_mode & 0o777") == 0o600
        else:
            (guest.here / "d/it.h").unlink()
            assert not guest.ask(_FINDS)


def test_a_change_between_a_reply_and_the_creation_of_its_inode_is_seen(tmp_path):
    """The host's kernel has the reply to a READDIRPLUS, and stalls in a page fault on the caller's buffer at the first name."""
    change = _SLOW_READS.format(gate=str(tmp_path / "gate"), held=str(tmp_path / "held"))
    with RelayedGuest.served(tmp_path, change) as guest, ThreadPoolExecutor() as pool, open(tmp_path / "gate", "w") as gate:

        def modes_in_time():
            d = tempfile.mkdtemp(dir=guest.here).rpartition("/")[2]
            for name in "abc":
                put(guest.here / d / name, "")
            put(guest.here / f"{d}.buffer", "." * (1 << 20))  # too large to come with its open
            guest.do(f"d = os.open('{d}', os.O_RDONLY); m = mmap.mmap(os.open('{d}.buffer', os.O_RDONLY), 4096, mmap.MAP_PRIVATE)")
            (tmp_path / "held").write_text("")
            fcntl.flock(gate, fcntl.LOCK_EX)
            listed = pool.submit(guest.ask, "ctypes.CDLL(None).getdents64(d, (ctypes.c_char * 4096).from_buffer(m), 4096)", barrier=False)
            until((tmp_path / "held").read_text, "the page fault")
            began = time.monotonic()
            for name in "abc":
                (guest.here / d / name).chmod(0o600)
            wait([passed := pool.submit(guest.home.pass_barrier)], 0.2)  # it passes by now only if the invalidations are lost
            fcntl.flock(gate, fcntl.LOCK_UN)
            assert listed.result() > 0
            passed.result()
            return time.monotonic() - began < _INODE_WAIT_S and guest.ask("[os.stat(n, dir_fd=d).st_mode & 0o777 for n in 'abc']")

        assert until(modes_in_time) == [0o600] * 3
