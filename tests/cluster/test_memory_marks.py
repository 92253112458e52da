"""Guard pages, damaged pages and huge reservations are what they were, wherever the program runs."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from mig import paths
from tests.support.lab.helpers import servant
from tests.support.lab.memory import arrived, move, programs
from tests.support.waiting import some

__all__ = ["programs"]


def ready(lab: Any, pid: int) -> None:
    """It has looked at its memory once."""
    lab.wait_for(lambda: "ok 0" in lab.output("n1", pid) or not lab.alive("n1", pid), "the guest is ready")
    assert "ok 0" in lab.output("n1", pid), lab.output("n1", pid)


def looked(lab: Any, pid: int) -> None:
    """It has looked at all of its memory twice more, and found it right."""
    before = lab.output("n1", pid).count("ok")
    lab.wait_for(lambda: lab.output("n1", pid).count("ok") > before + 2 or "BAD" in lab.output("n1", pid), "two more looks")
    assert "BAD" not in lab.output("n1", pid)


@pytest.mark.parametrize("mode", some([("pre-copy",), ("pre-copy-only",), ("post-copy",), ("full",)], ("pre-copy",)))
@pytest.mark.thorough
def test_marks_travel_in_every_mode(lab: Any, programs: str, mode: str) -> None:
    """CRIU cannot dump a damaged page itself, so that in the mode ``full`` there are guard pages only."""
    pid = lab.spawn("n1", [f"{programs}/marks", "70", "16", *(["damaged"] if mode != "full" else [])])
    ready(lab, pid)
    for leg, to in enumerate(("n2", "n3", "home"), 1):
        assert move(lab, pid, to, mode)["mode"] == mode
        looked(lab, pid)
        if mode != "full":
            arrived(lab, pid, leg)
            looked(lab, pid)
    lab.signal("n1", pid, signal.SIGKILL)


@pytest.mark.thorough
def test_the_stacks_of_a_newer_libc(lab: Any, programs: str) -> None:
    """Since glibc 2.42 a thread's stack has its guard inside; the one that came with CRIU is as new."""
    criu = paths.libexec() / "criu"
    pid = lab.spawn("n1", [str(criu / "ld.so"), "--library-path", str(criu / "lib"), f"{programs}/marks", "70", "1000"])
    ready(lab, pid)
    for to in ("n2", "n3", "home"):
        move(lab, pid, to, "auto")
        looked(lab, pid)
    lab.signal("n1", pid, signal.SIGKILL)


@pytest.mark.parametrize("rounds", some([(1,), (4,)], (1,)))
@pytest.mark.parametrize("of", [pytest.param("memory", marks=pytest.mark.thorough), "call"])
@pytest.mark.thorough
def test_one_that_always_runs_into_faults(lab: Any, programs: str, of: str, rounds: int) -> None:
    """A third of all moments is on the way to a fault's signal, where CRIU cannot dump it."""
    pid = lab.spawn("n1", [f"{programs}/faults", of])
    ready(lab, pid)
    for to in ("n2", "n3", "home") * rounds:
        move(lab, pid, to, "auto")
        assert "BAD" not in lab.output("n1", pid)
    looked(lab, pid)
    lab.signal("n1", pid, signal.SIGKILL)


RESERVE = """
libc, V, L, TIB = ctypes.CDLL(None), ctypes.c_void_p, ctypes.c_long, 1 << 40
libc.mmap.restype, libc.mmap.argtypes = V, [V, L, L, L, L, L]
PRIVATE, RW, NORESERVE = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, mmap.PROT_READ | mmap.PROT_WRITE, 0x4000
shadow, heap = libc.mmap(None, 14 * TIB, RW, PRIVATE | NORESERVE, -1, 0), libc.mmap(None, TIB, 0, PRIVATE, -1, 0)
places = [shadow, shadow + 4 * TIB - 2, shadow + 13 * TIB]
for place in places:
    ctypes.memmove(place, b"mark", 4)
"""


@pytest.mark.thorough
def test_more_address_space_than_memory(lab: Any) -> None:
    """AddressSanitizer has such a shadow, and .NET such a heap."""
    with servant(lab) as s:
        s.do(RESERVE)
        for leg, to in enumerate(("n2", "home"), 1):
            assert move(lab, s.pid, to, "post-copy")["mode"] == "post-copy"
            assert s.ask("[ctypes.string_at(place, 4).decode() for place in places]") == ["mark"] * 3
            assert s.ask(f"libc.mprotect(V(heap + {leg} * 4096), L(4096), RW)") == 0
            arrived(lab, s.pid, leg)
