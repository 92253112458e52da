"""A move that changes the device number of a guest's files avoids the moment before a comparison, is refused, or gives a warning."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.errors import CannotMove
from tests.support.lab.helpers import servant
from tests.support.waiting import PATIENCE

COMPARE = """
import time
def compare():
    while not os.path.exists('go'): time.sleep(0.01)
    return os.path.samestat(os.lstat('it'), os.fstat(os.open('it', os.O_RDONLY)))
"""
WHY = "has just examined or opened a file"


@pytest.fixture
def pair(lab):
    """A process that is to move, and one that stays at home, in a directory with the file ``it``."""
    top = lab.run("n1", "cd $(mktemp -d); touch it; pwd", 1000, check=True).stdout.strip()
    with servant(lab, cwd=top) as guest, servant(lab, cwd=top) as holder:
        guest.do(COMPARE)
        holder.do("import fcntl, signal; signal.signal(signal.SIGIO, signal.SIG_IGN)")
        yield guest, holder


def begin_comparison(guest, holder):
    guest.move("n2")
    holder.do("fcntl.fcntl(fd := os.open('it', os.O_RDWR), fcntl.F_SETLEASE, fcntl.F_WRLCK)")
    guest.begin("compare()")


def hold_in_open(lab, holder):
    """Let the guest go on to its open, in which the lease keeps it until the holder closes ``fd``."""
    holder.do("open('go', 'w').close()")
    lab.wait_for(lambda: holder.ask("fcntl.fcntl(fd, fcntl.F_GETLEASE) != fcntl.F_WRLCK"), "the guest's open")


@pytest.mark.thorough
def test_a_move_does_not_come_between_an_open_and_its_comparison(lab, faults, pair):
    guest, holder = pair
    begin_comparison(guest, holder)
    with ThreadPoolExecutor() as pool:
        faults.set("n2", "before_freeze", "hang")
        faults.set("n2", "between_freezes", "hang")  # so that the next freeze cannot find it in the same comparison
        moved = pool.submit(guest.move, "home")
        faults.wait("n2", "before_freeze")
        hold_in_open(lab, holder)
        faults.clear("n2", "before_freeze")
        is_freezing = f"find /sys/fs/cgroup -path '*-{guest.pid}-*' -name cgroup.freeze | xargs grep -qx 1"
        lab.wait_for(lambda: lab.run("n2", is_freezing).returncode == 0, "the freeze")
        holder.do("os.close(fd)")
        try:
            assert guest.answer() is True
        finally:
            faults.clear("n2", "between_freezes")
        assert moved.result()["renumbered"] and guest.end() == 0 and not guest.last_words()


def is_stopped(lab, node, pid):
    return "\nState:\tT" in lab.path(node, f"/proc/{pid}/status").read_text()


@pytest.mark.thorough
def test_a_guest_that_comes_home_in_a_comparison_gets_a_warning(lab, pair):
    guest, holder = pair
    begin_comparison(guest, holder)
    hold_in_open(lab, holder)
    there = int(lab.run("n2", f"grep -ls '^NSpid:.*\t.*\t{guest.pid}$' /proc/[0-9]*/status").stdout.split("/")[2])
    lab.signal("n2", there, signal.SIGSTOP)
    holder.do("os.close(fd)")
    lab.wait_for(lambda: is_stopped(lab, "n2", there) and is_stopped(lab, "n1", guest.pid), "it and its deputy have stopped")
    guest.move("home")
    lab.signal("n1", guest.pid, signal.SIGCONT)
    assert guest.answer() is False and guest.end() == 0 and WHY in guest.last_words()


def test_a_process_does_not_leave_home_in_a_comparison(lab, pair):
    """The holder's watch of the directory sends SIGSTOP from within the open."""
    guest, holder = pair
    holder.do("fcntl.fcntl(fd := os.open('.', os.O_RDONLY), fcntl.F_SETSIG, signal.SIGSTOP)")
    holder.do(f"fcntl.fcntl(fd, fcntl.F_SETOWN, {guest.pid}); fcntl.fcntl(fd, fcntl.F_NOTIFY, fcntl.DN_CREATE)")
    guest.begin("os.open('new', os.O_CREAT) > 0")
    lab.wait_for(lambda: is_stopped(lab, "n1", guest.pid), "it has stopped")
    lab.admit_as_real(True)
    with pytest.raises(CannotMove) as refusal:
        lab.ask("n1", "migrate", wait=PATIENCE, pid=guest.pid, to="n2")
    assert WHY in " ".join(refusal.value.lines()) and is_stopped(lab, "n1", guest.pid)
    lab.signal("n1", guest.pid, signal.SIGCONT)
    assert guest.answer()
    guest.move("n2")
