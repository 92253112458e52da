"""A guest's child is seen at home until the lock that its exit has released is free there."""

from __future__ import annotations

import signal
import time
from typing import Any

import pytest

from tests.support.lab.helpers import servant

HOLDER = """
r, w = os.pipe()
if not (pid := os.fork()):
    fcntl.flock(fd := os.open('/tmp/childs-lock', os.O_RDONLY | os.O_CREAT), fcntl.LOCK_EX)
    ctypes.CDLL(None).mmap(None, 4096, mmap.PROT_READ, mmap.MAP_PRIVATE, fd, None)
    os.close(fd)
    ctypes.CDLL(None).prctl(15, b'lock-holder')
    os.write(w, b'.')
    signal.pause()
os.read(r, 1)
"""
"""Only a mapping keeps the file open, so the exit sends no FLUSH, which would wait for home."""


@pytest.mark.thorough
def test_the_deputy_outlasts_the_lock(lab: Any) -> None:
    with servant(lab, 0) as guest:
        guest.move("n2")
        guest.do(HOLDER)
        child = guest.ask("pid")
        lab.wait_for(lambda: lab.alive("n1", child), "the child has a deputy")
        on_host = int(lab.run("n2", ["pgrep", "-x", "lock-holder"], check=True).stdout)
        server = int(lab.run("n1", ["pgrep", "-nx", "mig-fileserver"], check=True).stdout)
        lab.signal("n1", server, signal.SIGSTOP)
        try:
            lab.signal("n2", on_host, signal.SIGKILL)
            time.sleep(1.5)  # several scans
            assert lab.alive("n1", child)
        finally:
            lab.signal("n1", server, signal.SIGCONT)
        lab.wait_for(lambda: not lab.alive("n1", child), "the deputy exits")
        lab.run("n1", "flock -n /tmp/childs-lock rm /tmp/childs-lock", check=True)
        assert guest.end() == 0
