"""Detect that a file has grown past a writer's ``RLIMIT_FSIZE``, which the host's kernel applies to an offset that lacks others' writes."""

from __future__ import annotations

import asyncio
import logging
import os

from mig.cell.resources.local_calls import OnFailure
from mig.kernel import libc, procfs

log = logging.getLogger(__name__)

_MAX_FILES = 64
"""The most files that are held open. Any further one counts as too long."""


class SizeLimits:
    """The files that one guest's processes write under a size limit, at offsets that are not home's."""

    def __init__(self, on_failure: OnFailure) -> None:
        self._on_failure = on_failure
        self._files: dict[tuple[int, int], tuple[int, str]] = {}  # by inode and limit: an O_PATH descriptor, and the warning
        self._unlimited: set[tuple[int, int]] = set()  # PID and inode of each writer that may still set a limit
        self._warnings: dict[str, bool] = {}  # whether each is still due

    def watch(self, pid: int, ino: int) -> None:
        """Note that the process uses the file ``ino`` at a stale offset."""
        try:
            self._watch(pid, ino)
        except (ProcessLookupError, FileNotFoundError, PermissionError):
            pass  # it is exiting, or has closed the file
        except OSError as e:
            self._on_failure(e)

    def _watch(self, pid: int, ino: int) -> None:
        if (limit := procfs.soft_limit(pid, "file size")) is None:
            self._unlimited.add((pid, ino))
            return
        for d in procfs.descriptors(pid).values():
            if d.ino == ino and d.target.startswith("/") and d.flags & os.O_ACCMODE and (ino, limit) not in self._files:
                what = f"it may have written past its limit of {limit} bytes (ulimit -f) in {d.target}, which others write too"
                warning = f"{what}; to enforce the limit, run it at home (mosrun -h)"
                if len(self._files) < _MAX_FILES:
                    self._files[ino, limit] = os.open(f"/proc/{procfs.live_thread(pid)}/fd/{d.fd}", os.O_PATH | os.O_CLOEXEC), warning
                else:
                    self._warnings.setdefault(warning, True)

    async def check(self) -> None:
        """Compare the limits with the files' sizes at home."""
        for (_, limit), (fd, warning) in self._files.copy().items():
            try:
                if await asyncio.to_thread(libc.size, f"/proc/self/fd/{fd}", cached=False) > limit:
                    self._warnings.setdefault(warning, True)
            except OSError as e:
                log.info("a file with a size limit is gone: %s", e)

    def take(self) -> list[str]:
        """Look for new limits, and return the warnings that have become due. Each is returned once."""
        for writer in self._unlimited.copy():
            self._unlimited.discard(writer)
            self.watch(*writer)
        due = [warning for warning, is_due in self._warnings.items() if is_due]
        self._warnings |= dict.fromkeys(due, False)
        return due

    def close(self) -> None:
        """Close the files. Idempotent."""
        self._unlimited.clear()
        while self._files:
            os.close(self._files.popitem()[1][0])
