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

ATTEMPTS = 16
"""How often the freeze is repeated at most. A loop of stat(2) must be movable too."""
_STAT_AND_OPEN = frozenset((4, 5, 6, 262, 332, 2, 257, 437))
"""The numbers of stat, fstat, lstat, newfstatat and statx, and of open, openat and openat2."""
_SCHEDULED_S, _POLL_S = 1.0, 0.001


class Comparisons:
    """The threads of a frozen tree that are in, or at the end of, such a call among ``calls``.  False if there are none."""

    def __init__(self, calls: Iterable[Call]) -> None:
        self._threads = {c.tid: _statistics(c.tid) for c in calls if c.nr in _STAT_AND_OPEN}

    def __bool__(self) -> bool:
        return bool(self._threads)

    async def wait_until_run(self) -> None:
        """After the thaw, wait up to a second until each has had a CPU, unless it is stopped."""
        deadline = time.monotonic() + _SCHEDULED_S
        for tid, before in self._threads.items():
            while before and _statistics(tid) == before and procfs.state(tid) == "R" and time.monotonic() < deadline:
                await asyncio.sleep(_POLL_S)


def _statistics(tid: int) -> bytes:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited, or the kernel keeps none
        return procfs.read(f"/proc/{tid}/schedstat")
    return b""
