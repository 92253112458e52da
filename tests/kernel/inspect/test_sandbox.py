"""A program that has shut itself in by Landlock is known by what it may see, and notices nothing."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from mig.inspect import sandbox
from mig.kernel import procfs
from mig.kernel.cgroup import Cgroup, root
from tests.support.waiting import first

PROGRAM = """
import ctypes, os, struct, sys
libc = ctypes.CDLL(None)
who, what = sys.argv[1:]
if who != "0":
    os.setgroups([])
    os.setresgid(1000, 1000, 1000)
    os.setresuid(1000, 1000, 1000)
elif what == "fewer":
    libc.syscall(126, struct.pack("=Ii", 0x20080522, 0), struct.pack("6I", 1, 1, 0, 0, 0, 0))  # capset: CAP_CHOWN alone
if what != "plain":
    libc.prctl(38, 1, 0, 0, 0)  # PR_SET_NO_NEW_PRIVS
if what == "landlock":
    rules = libc.syscall(444, struct.pack("Q", 1 << 7), 8, 0)
    assert libc.syscall(446, rules, 0) == 0
if what in ("signalfd4", "acct"):
    number = {"signalfd4": 289, "acct": 163}[what]
    rules = [(0x20, 0, 0, 0), (0x15, 0, 1, number), (0x06, 0, 0, 0x50001), (0x06, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *r) for r in rules))
    assert libc.syscall(317, 1, 0, struct.pack("HxxxxxxP", 4, ctypes.addressof(code))) == 0
print("ready", flush=True)
for line in sys.stdin:
    print(line, end="", flush=True)
"""


class Program(subprocess.Popen[str]):
    """One that answers."""

    def asked(self) -> str:
        """By what it is shut in; it was waiting, and goes on to."""
        found = sandbox.shut_in(self.pid, procfs.status(self.pid))
        assert self.stdin is not None and self.stdout is not None
        self.stdin.write("hello\n")
        self.stdin.flush()
        assert self.stdout.readline() == "hello\n"
        return found


@pytest.fixture
def program() -> Iterator[Callable[[int, str], Program]]:
    running = []

    def start(uid: int, what: str) -> Program:
        p = Program([sys.executable, "-c", PROGRAM, str(uid), what], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        running.append(p)
        assert p.stdout is not None and p.stdout.readline() == "ready\n"
        return p

    yield start
    for p in running:
        p.kill()
        p.communicate()


@pytest.mark.parametrize("uid", first(1, [1000, 0]))
@pytest.mark.parametrize(
    ("what", "shut_in"), [("plain", ""), ("fewer", ""), ("landlock", "Landlock"), ("acct", ""), ("signalfd4", "seccomp")]
)
@pytest.mark.thorough
def test_it_is_found(program: Callable[[int, str], Program], uid: int, what: str, shut_in: str) -> None:
    p = program(uid, what)
    assert [p.asked() for _ in range(3)] == [shut_in] * 3


def test_who_stands_frozen_is_not_asked(program: Callable[[int, str], Program]) -> None:
    """It could not answer; a job that has not begun yet stands so."""
    p, group = program(1000, "landlock"), Cgroup(root() / f"mig-test-sandbox-{os.getpid()}")
    group.create()
    try:
        group.add(p.pid)
        group.freeze()
        assert not sandbox.shut_in(p.pid, procfs.status(p.pid))
        group.thaw()
        assert p.asked()
    finally:
        group.kill()
        group.remove()
