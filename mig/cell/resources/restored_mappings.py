"""Warn if a close ends a flock or OFD lock on a local file that a mapping from before the move would have kept.

Local files are memfds and unlinked shared memory, and all files at home. :mod:`mig.homefs.locks.restored_mappings` covers the others, and
gives the cause. A duplicate of the descriptor would keep the lock, so the keeper only looks at /proc.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable

from mig.homefs.guest import Key
from mig.homefs.locks.restored_mappings import describe
from mig.kernel import filelocks, libc, procfs
from mig.migration import mapped_locks
from mig.records import record
from mig.tasks import poll

_POLL_S = 0.25


@record()
class _Descriptor:
    """A descriptor of a process or thread, and whether it had a lock at the last check."""

    pid: int
    fd: int
    file: Key
    is_locked: bool = True


class RestoredMappings:
    """The watch on those files that a guest has both locked and mapped when it arrives."""

    def __init__(self) -> None:
        self._watched: dict[str, _Descriptor] = {}  # by the file's ID in /proc/locks

    def find(self, pids: list[int]) -> None:
        """Find these files. The guest must be frozen, and have its locks."""
        locked = _locked(pids)
        self._watched = {file: locked[file] for file in locked.keys() & mapped_locks.mapped_files(pids)} if locked else {}

    async def run(self, pids: Callable[[], list[int]], warn: Callable[[str], None]) -> None:
        """Watch them until their descriptors are closed."""
        if self._watched:
            await poll(lambda: self._check(pids, warn), _POLL_S)

    def _check(self, pids: Callable[[], list[int]], warn: Callable[[str], None]) -> bool:
        """Return whether nothing is left to watch."""
        if closed := [file for file, d in self._watched.items() if not _update(d)]:
            threads = list(map(procfs.live_thread, pids()))
            others = _locked(threads)
            mapped = mapped_locks.mapped_files(threads)  # afterwards, or an munmap before the close could be missed
            for file in closed:
                was_locked = self._watched.pop(file).is_locked
                if file in others and file in mapped:
                    self._watched[file] = others[file]
                elif was_locked and file in mapped:
                    warn(describe(mapped[file].path))
        return not self._watched


def _update(d: _Descriptor) -> bool:
    """Note whether the descriptor has a lock. Return False if it is closed."""
    with contextlib.suppress(OSError):
        is_locked = bool(filelocks.held(d.pid, d.fd).keys() - {"POSIX"})
        if libc.identity(f"/proc/{d.pid}/fd/{d.fd}") == d.file:
            d.is_locked = is_locked
            return True
    return False


def _locked(pids: Iterable[int]) -> dict[str, _Descriptor]:
    """Return one descriptor with a flock or OFD lock for each file that has one."""
    found = {}
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):  # it is exiting
            for fd in (fd for fd, locks in filelocks.locked(pid) if locks.keys() - {"POSIX"}):
                with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                    found[filelocks.file_of(pid, fd)] = _Descriptor(pid, fd, libc.identity(f"/proc/{pid}/fd/{fd}"))
    return found
