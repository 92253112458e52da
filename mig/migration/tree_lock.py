"""Keeps the moves of a process and of its ancestor apart, while both are still at home.

Each move takes its tree into a cgroup of its own. So the later one would thaw processes that the earlier one has dumped, or would dump
their deputies. The locks are hierarchical, on one byte per PID of a shared empty file: a move has a write lock for its root, and read
locks for all ancestors. Siblings therefore move at the same time. The kernel releases the locks of a process that dies.
"""

from __future__ import annotations

import contextlib
import os

from mig import paths
from mig.errors import CannotMove
from mig.kernel import process_scan, procfs
from mig.kernel import syscalls as sc


class Overlap(CannotMove):
    """Another move includes a process of this tree."""


class TreeLock:
    """The locks of one move, from :meth:`acquire` to :meth:`release`."""

    def __init__(self) -> None:
        self._fd = -1

    def acquire(self, pid: int, *, is_held: bool = False) -> None:
        """Lock the tree of ``pid`` without waiting. Raises :class:`Overlap` or ``OSError``.

        ``is_held``: it is a job without children that is held at its exec, which omdiscd and then the agent lock together.
        """
        self.release()
        self._fd = os.open(paths.TREE_LOCKS, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            for ancestor in reversed(process_scan.ancestors(pid)):  # from the top, so that one of two simultaneous moves wins
                if not self._lock(sc.F_RDLCK, ancestor):
                    raise _overlap(pid, f"its ancestor {_name(ancestor)} is being moved")
            if not self._lock(sc.F_RDLCK if is_held else sc.F_WRLCK, pid):
                raise _overlap(pid, "it or a descendant is being moved")
        except BaseException:
            self.release()
            raise

    def _lock(self, kind: int, pid: int) -> bool:
        try:
            sc.ofd_lock(self._fd, sc.F_OFD_SETLK, kind, pid, 1)
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        """Release the locks. Idempotent."""
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            try:
                sc.ofd_lock(fd, sc.F_OFD_SETLK, sc.F_UNLCK, 0, 0)  # a helper that was just forked may still have the descriptor
            finally:
                os.close(fd)


def _overlap(pid: int, why: str) -> Overlap:
    return Overlap(f"{_name(pid)} cannot be moved now; nothing was changed", reasons=[why], hint="try again when that move has finished")


def _name(pid: int) -> str:
    with contextlib.suppress(ProcessLookupError):
        return f"{procfs.comm(pid)} ({pid})"
    return f"process {pid}"
