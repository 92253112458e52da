"""Processes of a lab that get no CPU time for a while."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def row(lab: Any, node: str, pid: int) -> dict[str, Any]:
    """Return what a node knows of a guest. ``helper`` is its agent at home, and its keeper on a host."""
    return dict(lab.wait_for(lambda: next((r for r in lab.ask(node, "guests", all=True)["guests"] if r["pid"] == pid), None)))


_HOLD = """
import ctypes, os, signal, sys
pid, ptrace = int(sys.argv[1]), ctypes.CDLL(None).ptrace
assert ptrace(0x4206, pid, None, None) == ptrace(0x4207, pid, None, None) == 0  # PTRACE_SEIZE, PTRACE_INTERRUPT
print(os.waitpid(pid, 0), flush=True)
signal.pause()
"""


@contextmanager
def stalled(lab: Any, node: str, pid: int) -> Iterator[None]:
    """Hold the main thread of a process during the block, by ptrace, which unlike SIGSTOP is not passed on to a guest."""
    tracer = lab.spawn(node, ["python3", "-Sc", _HOLD, str(pid)], 0)
    try:
        lab.wait_for(lambda: lab.output(node, tracer).startswith("("), "it is held")
        yield
    finally:
        lab.signal(node, tracer, 9)
