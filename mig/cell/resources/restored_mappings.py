"""Warn if a close ends a flock or OFD lock on a local file that a mapping from before the move would have kept.

Local files are memfds and unlinked shared memory, and all files at home. :mod:`mig.homefs.locks.restored_mappings` covers the others, and
gives the cause. A duplicate of the descriptor would keep the lock, so the keeper only looks at /proc. Tracepoints show the locks and
unlocks between its last look and the close.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection

from mig.cell.resources.local_calls import OnFailure
from mig.homefs.guest import Key
from mig.homefs.locks.restored_mappings import describe
from mig.kernel import filelocks, libc, procfs, tracepoints
from mig.kernel.tracepoints import Recorder
from mig.migration import mapped_locks
from mig.records import record
from mig.tasks import POLL_S, paced

_FL_CLOSE, _FL_OFDLCK = 64, 1024
_CALLS = {"filelock/flock_lock_inode": f"!({{}} & {_FL_CLOSE})", "filelock/posix_lock_inode": f"{{}} & {_FL_OFDLCK}"}
"""The tracepoints of flock(2) and of OFD locks, each with the filter on its flags that omits closes and POSIX locks."""
_MAX_INODES = 100
"""The most inode numbers in one filter, whose text has to fit in a page."""


@record()
class _File:
    """A file that the guest has both open and mapped: its descriptors, each with its process, and whether one has had a lock lately."""

    path: str
    descriptors: list[tuple[int, int]]
    is_locked: bool = False


class RestoredMappings:
    """The watch on those files that a guest has both open and mapped when it arrives."""

    def __init__(self, on_failure: OnFailure) -> None:
        self._on_failure, self._home_device = on_failure, 0
        self._watched: dict[Key, _File] = {}
        self._recorders: list[Recorder] = []

    def find(self, pids: list[int], home_device: int) -> None:
        """Find these files. The guest must be frozen, and have its locks. ``home_device``: that of its FUSE mount, or 0."""
        self._home_device = home_device
        self._watched = self._open_and_mapped(pids)
        if not (inodes := sorted({inode for _, inode in self._watched})):
            return
        files = " || ".join(f"i_ino == {inode}" for inode in inodes) if len(inodes) <= _MAX_INODES else f"i_ino >= {inodes[0]}"
        try:
            for event, calls in _CALLS.items():
                prefix = "" if tracepoints.has_field(event, "type") else "fl_"  # renamed in Linux 6.9
                condition = f"ret == 0 && ({calls.format(prefix + 'flags')}) && ({files})"
                self._recorders.append(Recorder(event, condition, ["i_ino", prefix + "type"]))
        except OSError as e:
            self._on_failure(e)

    async def run(self, pids: Callable[[], list[int]], warn: Callable[[str], None]) -> None:
        """Watch them until their descriptors are closed."""
        while self._watched:
            async with paced(POLL_S):
                self._check(pids, warn)
        self.close()

    def close(self) -> None:
        """Stop recording. Idempotent."""
        while self._recorders:
            self._recorders.pop().close()

    def _check(self, pids: Callable[[], list[int]], warn: Callable[[str], None]) -> None:
        closed = [key for key, file in self._watched.items() if not _update(key, file)]
        if hits := sorted(hit for recorder in self._recorders for hit in recorder.take()[0]):  # afterwards, so that none is missing
            own = set(pids())
            last = {hit.values[0] & 0xFFFFFFFF: hit.values[1] & 0xFF != filelocks.F_UNLCK for hit in hits if hit.pid in own}
            for (_, inode), file in self._watched.items():
                file.is_locked = last.get(inode & 0xFFFFFFFF, file.is_locked)
        if not closed:
            return
        threads = list(map(procfs.live_thread, pids()))
        left = self._open_and_mapped(threads)
        mapped = _mapped(threads, closed)  # afterwards, or an munmap before the close could be missed
        for key in closed:
            file = self._watched.pop(key)
            if file.is_locked and key in mapped and not (key in left and left[key].is_locked):
                warn(describe(file.path))
            elif key in left:
                self._watched[key] = left[key]

    def _open_and_mapped(self, pids: list[int]) -> dict[Key, _File]:
        found: dict[Key, _File] = {}
        for pid, its in procfs.targets(pids).items():
            for fd, path in its.items():
                if path.endswith(" (deleted)") if self._home_device else path.startswith("/"):
                    with contextlib.suppress(OSError):  # closed meanwhile
                        if (key := libc.identity(f"/proc/{pid}/fd/{fd}"))[0] != self._home_device:
                            found.setdefault(key, _File(path, [])).descriptors.append((pid, fd))
        found = {key: found[key] for key in _mapped(pids, found)}
        for key, file in found.items():
            _update(key, file)
        return found


def _update(key: Key, file: _File) -> bool:
    """Note whether a descriptor has a lock. Return False instead if one is closed."""
    is_locked = False
    for pid, fd in file.descriptors:
        try:
            is_locked |= bool(filelocks.held(pid, fd).keys() - {"POSIX"})
            if libc.identity(f"/proc/{pid}/fd/{fd}") != key:
                return False
        except OSError:
            return False
    file.is_locked = is_locked
    return True


def _mapped(pids: list[int], files: Collection[Key]) -> set[Key]:
    """Return those of ``files`` that a process maps. On btrfs /proc/PID/maps shows another device than stat(2)."""
    inodes, found = {str(inode) for _, inode in files}, set[Key]()
    for name, file in mapped_locks.mapped_files(pids if files else ()).items():
        for link in file.links.values() if name.rpartition(":")[2] in inodes else ():
            with contextlib.suppress(OSError):  # unmapped meanwhile
                found.add(libc.identity(link))
    return found.intersection(files)
