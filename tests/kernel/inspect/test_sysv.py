"""System V objects are seen at those who have made or used them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from mig.inspect import sysv

PROGRAM = """
import ctypes, sys
libc = ctypes.CDLL(None)
if {own}:
    libc.unshare(0x08000000)
made = libc.semget(0, 1, 0o1600)
libc.semctl(made, 0, 16, 5)
print(made, flush=True)
sys.stdin.read()
libc.semctl(made, 0, 0)
"""


@pytest.fixture(params=[False, True], ids=["ours", "cell"])
def user(request: pytest.FixtureRequest) -> Iterator[tuple[int, str]]:
    """A process with semaphores, in our ipc namespace or in one of its own; its pid, and what they are called."""
    argv = [sys.executable, "-S", "-c", PROGRAM.format(own=request.param)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as p:
        assert p.stdin and p.stdout
        yield p.pid, f"semaphores {p.stdout.readline().strip()}"
        p.stdin.close()
        assert p.wait() == 0


def test_who_has_used_it_is_named_and_nobody_else(user: tuple[int, str]) -> None:
    pid, what = user
    assert sysv.used([pid]) == {pid: [what]}
    assert os.getpid() not in sysv.used([os.getpid(), pid])
