"""Detect another process that gets a part of a write lock while the lock changes owner.

No system call transfers a record lock, so :func:`mig.kernel.filelocks.hand_over` briefly downgrades each part. A lock that is granted at
that moment may be released again before anybody can look, but it passes a tracepoint.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Collection, Iterable

from mig.kernel import filelocks, procfs, tracepoints
from mig.kernel.filelocks import F_UNLCK, F_WRLCK, Lock
from mig.kernel.tracepoints import Counter

log = logging.getLogger(__name__)

_EVENT = "filelock/posix_lock_inode"
_RANGES = 40
"""The number of ranges that fit into one filter."""


class LockWatch:
    """A watch on the write locks among ``locks``, which descriptor ``fd`` of process ``holder`` has now.

    The locks that this process and ``owners`` take do not count. If the kernel has no tracepoints, ``failure`` says so.
    """

    def __init__(self, holder: int, fd: int, locks: Iterable[Lock], owners: Collection[int]) -> None:
        self.locks = [lock for lock in locks if lock[0] == F_WRLCK]
        self.path = os.readlink(f"/proc/{holder}/fd/{fd}")
        self.failure = ""
        self._all: list[Counter] = []
        self._own: list[Counter] = []
        try:
            for at in range(0, len(self.locks), _RANGES):
                condition = _condition(filelocks.file_of(holder, fd), self.locks[at : at + _RANGES])
                self._own.append(Counter(_EVENT, condition, threads=_threads([os.getpid(), *owners])))
                self._all.append(Counter(_EVENT, condition))
        except OSError as e:
            self.failure = f"its home cannot check that its write lock on {self.path} stays exclusive during a move ({e})"
            log.warning("%s", self.failure)

    def finish(self) -> str:
        """Stop watching. Return a message for the user if another process has got one of the locks, else ""."""
        foreign = self._foreign() and self._foreign()  # one hit reaches the two counters one after the other
        for counter in (*self._all, *self._own):
            counter.close()
        return f"another process got a part of its write lock on {self.path} during a move" if foreign else ""

    def _foreign(self) -> bool:
        return sum(c.read() for c in self._all) > sum(c.read() for c in self._own)


def _condition(file: str, locks: list[Lock]) -> str:
    major, minor, inode = file.split(":")
    device = tracepoints.kernel_device(os.makedev(int(major, 16), int(minor, 16)))
    kind = "type" if tracepoints.has_field(_EVENT, "type") else "fl_type"  # renamed in Linux 6.9
    overlaps = " || ".join(f"(fl_start <= {end} && fl_end >= {start})" for _, start, end in locks)
    return f"i_ino == {inode} && s_dev == {device} && ret == 0 && {kind} != {F_UNLCK} && ({overlaps})"


def _threads(pids: Iterable[int]) -> list[int]:
    found: list[int] = []
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            found += procfs.threads(pid)
    return found
