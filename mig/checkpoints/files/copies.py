"""Copies of files beside a job's checkpoints, named by their digests."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Collection
from pathlib import Path

import xxhash

from mig.checkpoints.files.entry import SMALL, Entry, chunks, digest
from mig.kernel import strictfs

log = logging.getLogger(__name__)


class Copies:
    """A content-addressed store of file copies in ``directory``, which only root can reach."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def has(self, e: Entry) -> bool:
        """Return whether a copy of the file ``e`` exists; :meth:`checked` tells whether it is intact."""
        return e.whole and strictfs.exists(self.directory / e.digest.hex())

    def checked(self, e: Entry) -> Path | None:
        """Return the path of the copy of ``e`` if it exists and has the right digest."""
        if not self.has(e):
            return None
        with open(copy := self.directory / e.digest.hex(), "rb") as f:
            return copy if digest(f.fileno(), e.size, whole=True) == e.digest else None

    def add(self, fd: int, size: int) -> bytes:
        """Copy a file and return its digest.  Returns b"" if disk space is low, because checkpoints need it more."""
        fresh, h = self.directory / "new", xxhash.xxh3_128()
        try:
            self.directory.mkdir(mode=0o700, exist_ok=True)
            disk = shutil.disk_usage(self.directory)
            if disk.free - size < (disk.total // 10 if size > SMALL else 0) + 16 * size:
                return b""
            with open(fresh, "wb") as to:
                for data in chunks(fd, size):
                    h.update(data)
                    to.write(data)
            if not strictfs.exists(copy := self.directory / h.hexdigest()):  # which may be on the disk already, unlike this one
                fresh.rename(copy)
            return h.digest()
        except OSError as e:  # the checkpoint is good without it: a restart that needs the copy stops and names the file
            log.warning("no copy of a file is kept in %s: %s", self.directory, e)
            return b""
        finally:
            if strictfs.exists(fresh):
                fresh.unlink()

    def sync(self, entries: Collection[Entry]) -> None:
        """Sync the copies of ``entries`` to disk."""
        if copies := [self.directory / e.digest.hex() for e in entries if self.has(e)]:
            for path in [*copies, self.directory]:
                fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                try:
                    os.fsync(fd)
                finally:
                    os.close(fd)

    def keep_only(self, entries: Collection[Entry]) -> None:
        """Remove all copies except those of ``entries``."""
        needed = {e.digest.hex() for e in entries}
        for copy in strictfs.glob(self.directory, "*"):
            if copy.name not in needed:
                copy.unlink(missing_ok=True)
