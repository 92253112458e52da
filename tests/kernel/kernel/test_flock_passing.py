"""A flock passes from one open file to another, past those who wait for it."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import time
from pathlib import Path

from mig.kernel.filelocks import F_RDLCK, F_WRLCK
from mig.kernel.flock_passing import held_off, pass_flock

WAIT = "import fcntl, sys; f = open(sys.argv[1]); print('asks', flush=True); fcntl.flock(f, fcntl.LOCK_EX); print('got', flush=True)"


def test_who_waits_gets_it_afterwards(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.touch()
    old = os.open(path, os.O_RDWR)
    fcntl.flock(old, fcntl.LOCK_EX)
    command = [sys.executable, "-S", "-c", WAIT, str(path)]
    waiting = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    for w in waiting:
        assert w.stdout is not None and w.stdout.readline() == "asks\n"
    for _ in range(50):
        for w in waiting:  # who was held asks again first: one who comes just then may get it
            while "lock" not in Path(f"/proc/{w.pid}/wchan").read_text():
                time.sleep(0.0001)
        new = os.open(path, os.O_RDWR)
        with held_off([old]):
            assert pass_flock(old, new, F_WRLCK)
        os.close(old)
        old = new
    assert [w.poll() for w in waiting] == [None] * 3
    os.close(old)
    assert [w.communicate()[0] for w in waiting] == ["got\n"] * 3


def test_who_has_it_already_is_told(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.touch()
    old, new, other = (os.open(path, os.O_RDWR) for _ in range(3))
    for fd in (old, other):
        fcntl.flock(fd, fcntl.LOCK_SH)
    assert not pass_flock(old, new, F_WRLCK)
    assert pass_flock(old, new, F_RDLCK)
    for fd in (old, new, other):
        os.close(fd)
