"""Keep a move that changes device numbers from coming between a stat(2) and its comparison.

Programs such as ``shutil.rmtree`` check that they have opened the file that they have examined. A freeze is likely to stop a guest right
after one of these calls, because it spends most of that time waiting for home. The source then lets it run on, and freezes it again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable

from mig.deputy.restart_syscalls import Call
from mig.kernel import procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import Tracee

OPENS = frozenset((2, 257, 437))
"""The numbers of open, openat and openat2."""
_STATS = frozenset((4, 5, 6, 262, 332))
"""The numbers of stat, fstat, lstat, newfstatat and statx."""
_SCHEDULED_S, _POLL_S = 1.0, 0.001


class Comparisons:
    """The threads of the frozen ``group`` that have just completed such a call among ``calls``.  False if there are none.

    A call that has failed, as most do in a search along a path, leaves nothing to compare. Nor does an open that waits for a pipe's peer.
    """

    def __init__(self, calls: Iterable[Call], group: Cgroup) -> None:
        suspects = [c for c in calls if c.nr in _STATS or c.nr in OPENS]
        self._calls = [c for c in suspects if _has_succeeded(c.tid)]
        if suspects:
            group.freeze()  # the detached threads have yet to enter the freezer
        self._before = {c.tid: _statistics(c.tid) for c in self._calls}

    def __bool__(self) -> bool:
        return bool(self._calls)

    def describe(self) -> str:
        """Return what the first of these threads does, as a reason against the move."""
        pid = self._calls[0].pid
        who = f"process {procfs.inner(pid)} ({procfs.comm(pid)})"
        return f"{who} has just examined or opened a file, and may take it for another one when its device number changes"

    def is_stopped(self) -> bool:
        """Return whether one of them is stopped by a signal, so that a thaw would not help."""
        return any(procfs.state(c.tid) == "T" for c in self._calls)

    async def wait_until_run(self) -> None:
        """After the thaw, wait up to a second until each has had a CPU."""
        deadline = time.monotonic() + _SCHEDULED_S
        for tid, before in self._before.items():
            while before and _statistics(tid) == before and procfs.state(tid) == "R" and time.monotonic() < deadline:
                await asyncio.sleep(_POLL_S)


def _has_succeeded(tid: int) -> bool:
    try:
        (thread := Tracee(tid, suspend_seccomp=False)).stop()
        try:
            return not thread.getregs().rax >> 63
        finally:
            thread.detach()
    except (ProcessLookupError, ChildProcessError):  # killed
        return False
    except PermissionError:  # it has another tracer
        return True


def _statistics(tid: int) -> bytes:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited, or the kernel keeps none
        return procfs.read(f"/proc/{tid}/schedstat")
    return b""
