"""The log of the files that a job reads after a checkpoint.  A restarted job reads them again, and must find the same contents.

Each checkpoint has one file of msgpack records: ``["read", entry]``, ``["changed", dev, ino]`` for a file that the job has created or
written to, ``["named", path]`` for a name that it has created, ``["moved", path]`` for a temporary one that it has renamed,
``["hashed", version, digest]`` for a large file, and ``["loaded", path, size, mtime]`` for a system library.  ``["incomplete"]``
stands for a file whose path is too long.  The job's own changes are undone, so they are not inputs.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Container
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from mig.checkpoints.files.entry import Entry
from mig.homefs.undo import files
from mig.kernel import strictfs, syscalls
from mig.kernel.fullio import pwrite_all

log = logging.getLogger(__name__)

_SYNC_PAUSE_S = 0.1
"""Seconds between two syncs in the background, each of which may commit the file system's journal."""


class Writer:
    """The thread-safe writer of the log.  A thread syncs new records at once, without delaying the guest."""

    def __init__(self) -> None:
        self._fd, self._size = -1, 0
        self._lock = threading.Lock()
        self._syncing = threading.Lock()
        self._directory: Path | None = None
        self._is_dirty = False
        self._syncer: threading.Thread | None = None
        self.unwritten = b""
        """Records for which the disk had no room; they are written with the next one."""

    @property
    def on(self) -> bool:
        """Whether a log file is open."""
        return self._fd >= 0

    def open(self, directory: Path, number: int) -> None:
        """Switch to the log file of the checkpoint ``number``.  Raises ``OSError``."""
        directory.mkdir(mode=0o700, exist_ok=True)
        fd = os.open(directory / str(number), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.sync()
        with self._syncing, self._lock:
            self.close()
            self._fd, self._size, self._directory = fd, os.fstat(fd).st_size, directory

    def add(self, *record: Any) -> None:
        """Append a record.  If the write fails, the record stays in memory, so that the guest's request never fails."""
        with self._lock:
            failed_before, data = bool(self.unwritten), self.unwritten + msgpack.packb(record)
            try:
                pwrite_all(self._fd, data, self._size)  # a part that is left behind is overwritten by the next attempt
            except OSError as e:
                self.unwritten = data
                if not failed_before:
                    log.error("the log of the guest's reads cannot be written and is kept in memory: %s", e)
            else:
                self.unwritten, self._size = b"", self._size + len(data)
                self._is_dirty = True
                if self._syncer is None:
                    with contextlib.suppress(RuntimeError):  # no thread now: the next record tries again
                        (syncer := threading.Thread(target=self._sync_while_dirty, name="read log", daemon=True)).start()
                        self._syncer = syncer

    def sync(self) -> None:
        """Put all records so far on the disk."""
        with self._syncing:
            with self._lock:
                is_dirty, directory, self._is_dirty = self._is_dirty, self._directory, False
            try:
                if is_dirty and self.on:
                    os.fdatasync(self._fd)
                    with syscalls.as_root():
                        for path in (directory, directory.parent) if directory else ():
                            files.sync(str(path))
                    self._directory = None
            except OSError as e:
                log.error("the log of the guest's reads would not survive a power failure: %s", e)

    def _sync_while_dirty(self) -> None:
        while True:
            self.sync()
            time.sleep(_SYNC_PAUSE_S)
            with self._lock:
                if not self._is_dirty:
                    self._syncer = None
                    return

    def close(self) -> None:
        """Close the log file.  Idempotent."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class Since(NamedTuple):
    """The files that a job has read and changed since a checkpoint."""

    read: list[Entry]
    """The job's inputs, each as it was first read.  Files that the job produced itself are left out."""
    changed: set[tuple[int, int]]
    digests: dict[tuple[int, ...], bytes]
    """The digests of large files' whole contents, by :attr:`Entry.version`."""
    loaded: dict[bytes, tuple[int, int]]
    """The size and mtime of the system libraries that it has opened, by path."""
    named: set[bytes]
    """The names that it has created or renamed.  New regular files count only in temporary directories."""
    moved: set[bytes]
    """The temporary names that it has renamed, and had not created."""
    is_incomplete: bool
    """Whether it has read a file that could not be logged."""

    def completed(self, e: Entry) -> Entry:
        """Return ``e``, with the digest of its whole contents if that has been computed since."""
        if not e.whole and (digest := self.digests.get(e.version)):
            e.digest, e.whole = digest, True
        return e


def since(directory: Path, number: int, unwritten: bytes = b"") -> Since:
    """Return what the job has read and changed according to the logs of the checkpoint ``number`` and all later ones."""
    read: dict[bytes, Entry] = {}
    digests: dict[tuple[int, ...], bytes] = {}
    loaded: dict[bytes, tuple[int, int]] = {}
    changed, named, moved = set[tuple[int, int]](), set[bytes](), set[bytes]()
    is_incomplete = False
    for data in [*((directory / str(n)).read_bytes() for n in _numbers(directory) if n >= number), unwritten]:
        for record in _records(data):
            match record:
                case ["changed", int(dev), int(ino)]:
                    changed.add((dev, ino))
                case ["hashed", list(version), bytes(digest)]:
                    digests[tuple(version)] = digest
                case ["loaded", bytes(path), int(size), int(mtime)]:
                    loaded.setdefault(path, (size, mtime))
                case ["moved", bytes(path)] if not is_below(path, named):
                    moved.add(path)
                case ["incomplete"]:
                    is_incomplete = True
                case ["named", bytes(path)]:
                    named.add(path)
                case ["read", dict(fields)] if not is_below((e := Entry.from_map(fields)).path, named) and (e.dev, e.ino) not in changed:
                    read.setdefault(e.path, e)
    return Since([e for e in read.values() if (e.dev, e.ino) not in changed], changed, digests, loaded, named, moved, is_incomplete)


def forget_reads(directory: Path, large: Container[tuple[int, int]]) -> None:
    """Remove all records except those that vouch for the ``large`` files, which are given by device and inode."""
    for path in (directory / str(n) for n in _numbers(directory)):
        records = [(r, r[1][:2] if r[0] == "hashed" else r[1:]) for r in _records(path.read_bytes()) if _vouches(r)]
        if kept := [msgpack.packb(r) for r, key in records if tuple(key) in large]:
            files.write_atomically(path, b"".join(kept))
        else:
            path.unlink()


def forget(directory: Path, before: float) -> None:
    """Remove the logs of the checkpoints older than ``before``."""
    for n in _numbers(directory):
        if n < before:
            (directory / str(n)).unlink(missing_ok=True)


def _vouches(record: Any) -> bool:
    return isinstance(record, list) and record[:1] in (["changed"], ["hashed"])


def _numbers(directory: Path) -> list[int]:
    return sorted(int(f.name) for f in strictfs.glob(directory, "*") if f.name.isdigit())


def _records(data: bytes) -> list[Any]:
    unpacker, records = msgpack.Unpacker(max_buffer_size=0), []
    unpacker.feed(data)
    with contextlib.suppress(msgpack.OutOfData, ValueError):  # its end, which a power failure may have torn
        while True:
            records.append(unpacker.unpack())
    return records


def is_below(path: bytes, named: set[bytes]) -> bool:
    """Return whether ``path`` or one of its ancestors is in ``named``."""
    while path and path not in named:
        path = path.rpartition(b"/")[0]
    return bool(path)
