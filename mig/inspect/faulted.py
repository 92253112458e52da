"""Detect threads that were frozen between a fault and the delivery of its signal.

The kernel delivers such a signal first, even if it is blocked, so it hits CRIU's parasite code and the dump fails. Runtimes that handle
null pointers, guard pages or refused system calls as ordinary events are often in this state.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Collection, Iterable

from mig.kernel import procfs

_OF_FAULTS = signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGTRAP, signal.SIGFPE, signal.SIGSYS
_MASK = sum(1 << s - 1 for s in _OF_FAULTS)


def takes_calls(pids: Iterable[int]) -> bool:
    """Whether one of these processes has a handler for SIGSYS: its threads may be in a system call and at a fault at once."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            if procfs.status(pid).sig_caught & 1 << signal.SIGSYS - 1:
                return True
    return False


def first(pids: Iterable[int], in_calls: Collection[int] = ()) -> int:
    """Return the PID of a frozen process that has a fault signal pending, or 0. The threads in ``in_calls`` are skipped."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            for tid in procfs.threads(pid):
                if tid not in in_calls:
                    at = procfs.stat(pid, tid)
                    if at.pending & ~at.blocked & _MASK:  # one that somebody else has sent may wait for ever behind the mask
                        return pid
    return 0
