"""A guest's request that needs its keeper waits for it, also if the guest runs before that keeper has reported its arrival."""

from __future__ import annotations

import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig import timeouts
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import Servant, servant

pytestmark = pytest.mark.thorough

_AFTER_FLAG = """
import mmap, os, socket, time
def after_flag(work):
    open(d + "/waits", "w").close()
    while not os.path.exists(d + "/go"): time.sleep(0.02)
    open(d + "/begun", "w").close()
    return work()
"""
_LISTEN = "server = socket.socket(socket.AF_UNIX); server.bind(d + '/sock'); server.listen()"
_CONNECT = "socket.socket(socket.AF_UNIX).connect_ex(d + '/sock')"
_MAP = "(m := mmap.mmap(os.open(d + '/mapped', os.O_RDWR), 0))"


def prepare(lab: LabUnderTest, guest: Servant, other: Servant, setup: str, work: str) -> str:
    """Have ``other`` execute ``setup``, and the guest wait until :func:`begin` lets it ``work``. Return their directory."""
    d = lab.run(HOME, "mktemp -d -p /var/tmp", 1000, check=True).stdout.strip()
    for each in (guest, other):
        each.do(f"d = {d!r}{_AFTER_FLAG}")
    other.do(setup)
    guest.begin(f"after_flag(lambda: {work})")
    lab.wait_for(lab.path(HOME, f"{d}/waits").exists, "it waits")
    return d


def begin(lab: LabUnderTest, d: str) -> None:
    lab.path(HOME, f"{d}/go").touch()
    lab.wait_for(lab.path(HOME, f"{d}/begun").exists, "it has begun")


def arrive_slowly(lab: LabUnderTest, faults: Faults, guest: Servant, d: str) -> None:
    faults.set("n2", "after_go", "hang")
    with ThreadPoolExecutor(1) as background:
        move = background.submit(guest.move, "n2")
        try:
            faults.wait("n2", "after_go")
            begin(lab, d)
            time.sleep(timeouts.FACTS() + 1)
        finally:
            faults.clear("n2", "after_go")
        move.result()
    assert not lab.events(HOME, kind="error", pid=guest.pid)


def test_a_mapping_conflict_before_the_arrival_is_reported(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as guest, servant(lab) as other:
        setup = f"open(d + '/mapped', 'w').write('a'); {_MAP}"
        arrive_slowly(lab, faults, guest, prepare(lab, guest, other, setup, f"globals().update(m={_MAP}) or m[:1]"))
        assert guest.answer() == b"a"
        other.do("m[:1] = b'b'")
        assert guest.ask("m[:1]") == b"b"


def test_a_connection_before_the_arrival_is_reported(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as guest, servant(lab) as other:
        arrive_slowly(lab, faults, guest, prepare(lab, guest, other, _LISTEN, _CONNECT))
        assert guest.answer() == 0


def test_a_connection_while_the_keeper_is_stalled(lab: LabUnderTest) -> None:
    with servant(lab) as guest, servant(lab) as other:
        guest.move("n2")
        guest.do("import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])")
        begin(lab, prepare(lab, guest, other, _LISTEN, f"signal.sigwait([signal.SIGUSR1]) and {_CONNECT}"))
        (row,) = [g for g in lab.ask("n2", "guests", all=True)["guests"] if g["pid"] == guest.pid]
        lab.signal("n2", row["helper"], signal.SIGSTOP)
        try:
            lab.signal("n2", row["host_pid"], signal.SIGUSR1)  # a new file would wait for the keeper
            time.sleep(timeouts.FACTS() + 1)
        finally:
            lab.signal("n2", row["helper"], signal.SIGCONT)
        assert guest.answer() == 0


@pytest.mark.long
def test_a_request_that_goes_on_without_the_keeper_causes_a_warning(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as guest, servant(lab) as other, ThreadPoolExecutor(1) as background:
        d = prepare(lab, guest, other, _LISTEN, _CONNECT)
        faults.set("n2", "after_go", "hang")
        move = background.submit(guest.move, "n2")
        try:
            faults.wait("n2", "after_go")
            begin(lab, d)
            lab.wait_for(lambda: lab.events(HOME, kind="error", pid=guest.pid), "home gives up")
        finally:
            faults.clear("n2", "after_go")
        move.result()
        guest.answer()
        assert guest.end() == 0 and "n2 did not answer after its arrival" in guest.last_words()
