"""Lets the agents of one home take turns at a periodic scan that gives them all the same result.

Whoever scans publishes when it began and a digest of the result. An agent whose own last result has that digest skips its scan. No result
is passed on and there is no lock, so a stopped or killed agent, or a damaged file, only makes the others scan for themselves.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct
import time
from collections.abc import Callable

from mig import paths
from mig.kernel.fullio import pread_all, pwrite_all
from mig.tasks import next_beat

_RECORD = struct.Struct("=d16s")
_UNFINISHED = bytes(16)


def last_beat(interval: float) -> float:
    """Return the monotonic time one ``interval`` before the next beat. The children of one fork server have the same beats."""
    return time.monotonic() + next_beat(interval) - interval


class SharedScan:
    """One agent's view of the scan ``name``. Scans of different things may share a name if their results differ."""

    def __init__(self, name: str) -> None:
        self._path = f"{paths.RUN}/scan-{name}"
        self._digest, self._valid_at = b"", 0.0

    def run[T](self, scan: Callable[[], T]) -> T:
        """Return the result of ``scan``, whose ``repr`` must show all of it, and publish its digest."""
        self._digest, began = b"", time.monotonic()
        self._write(began, _UNFINISHED)
        result = scan()
        self._digest, self._valid_at = hashlib.blake2b(repr(result).encode(), digest_size=len(_UNFINISHED)).digest(), began
        self._write(began, self._digest)
        return result

    def is_confirmed(self, since: float) -> bool:
        """Return whether a scan that began after the monotonic time ``since`` has had the result of our last one."""
        if self._valid_at < since:
            began, digest = self._read()
            if digest == self._digest:
                self._valid_at = began
        return bool(self._digest) and self._valid_at >= since

    def is_under_way(self, since: float) -> bool:
        """Return whether a scan has begun after the monotonic time ``since``, and has not finished."""
        began, digest = self._read()
        return digest == _UNFINISHED and began >= since

    def _read(self) -> tuple[float, bytes | None]:
        try:
            fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                began, digest = _RECORD.unpack(pread_all(fd, _RECORD.size, 0))
            finally:
                os.close(fd)
        except (OSError, struct.error):  # nobody has published one
            return 0.0, None
        return (began, digest) if began <= time.monotonic() else (0.0, None)  # else it is from an earlier boot

    def _write(self, began: float, digest: bytes) -> None:
        with contextlib.suppress(OSError):  # /run is full: the others scan for themselves
            fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                pwrite_all(fd, _RECORD.pack(began, digest), 0)
            finally:
                os.close(fd)
