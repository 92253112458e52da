"""A move that changes the device number of a guest's files avoids the moment before a comparison."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.lab.helpers import servant

COMPARE = """
import time
def compare():
    while not os.path.exists('go'): time.sleep(0.01)
    return os.path.samestat(os.lstat('it'), os.fstat(os.open('it', os.O_RDONLY)))
"""


@pytest.mark.thorough
def test_a_move_does_not_come_between_an_open_and_its_comparison(lab, faults):
    """A lease at home keeps the guest in its open until the freeze has begun."""
    top = lab.run("n1", "cd $(mktemp -d); touch it; pwd", 1000, check=True).stdout.strip()
    with ThreadPoolExecutor() as pool, servant(lab, cwd=top) as guest, servant(lab, cwd=top) as holder:
        guest.do(COMPARE)
        guest.move("n2")
        holder.do("import fcntl, signal; signal.signal(signal.SIGIO, signal.SIG_IGN)")
        holder.do("fcntl.fcntl(fd := os.open('it', os.O_RDWR), fcntl.F_SETLEASE, fcntl.F_WRLCK)")
        guest.begin("compare()")
        faults.set("n2", "before_freeze", "hang")
        moved = pool.submit(guest.move, "home")
        faults.wait("n2", "before_freeze")
        holder.do("open('go', 'w').close()")
        lab.wait_for(lambda: holder.ask("fcntl.fcntl(fd, fcntl.F_GETLEASE) != fcntl.F_WRLCK"), "the guest's open")
        faults.clear("n2", "before_freeze")
        is_freezing = f"find /sys/fs/cgroup -path '*-{guest.pid}-*' -name cgroup.freeze | xargs grep -qx 1"
        lab.wait_for(lambda: lab.run("n2", is_freezing).returncode == 0, "the freeze")
        holder.do("os.close(fd)")
        assert moved.result()["renumbered"] and guest.answer() is True
