"""Writes the files of one generation of the undo log."""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import threading
import time

import xxhash

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.writer import write_ordering
from mig.homefs.undo.writer.copy_ahead import CopyAhead
from mig.kernel import libc, syscalls
from mig.kernel.fullio import pread_all, pwrite_all

SLOTS = 4096
"""Number of slots that are allocated at a time: 256 KiB."""
ROOM = 1 << 18
"""Bytes by which the log file is extended at a time."""
CHUNK = 1 << 20
"""Maximum bytes of old contents in one record."""
INLINE = 1 << 14
"""Old contents of up to this many bytes are stored in the record itself, which saves a sync of the data file."""
GIVEN_UP = 1
"""Value of the first byte of slot 0 that marks the generation as incomplete.  The reason follows as text."""


def directory_of(directory: str, number: int) -> str:
    """Return the directory of the generation ``number``."""
    return f"{directory}/{number}"


def numbers_in(directory: str) -> list[int]:
    """Return the numbers of a log's generations, oldest first."""
    return sorted(int(name) for name in os.listdir(directory) if name.isdigit())


def kept_as(directory: str, number: int, kept: int) -> str:
    """Return the path at which the generation ``number`` preserves the deleted file ``kept``."""
    return f"{directory_of(directory, number)}/kept-{kept}"


def remove_generation(directory: str, number: int) -> None:
    """Remove a generation, including the deleted files that it preserves."""
    shutil.rmtree(directory_of(directory, number), ignore_errors=True)


def clear_generation(directory: str, number: int) -> None:
    """Free the old contents and preserved files of a generation that can no longer be undone."""
    path = directory_of(directory, number)
    for name in os.listdir(path):
        if name.startswith("kept-"):
            os.unlink(f"{path}/{name}")
    os.truncate(f"{path}/data", 0)


def _replace(new: str, path: str) -> None:
    """Rename the directory ``new`` to ``path``.  An existing one is replaced atomically, because a checkpoint without a mark is lost."""
    try:
        syscalls.renameat2(libc.AT_FDCWD, os.fsencode(new), libc.AT_FDCWD, os.fsencode(path), syscalls.RENAME_EXCHANGE)
    except OSError as e:
        if e.errno not in (errno.ENOENT, errno.EINVAL):  # there is none, or its file system cannot exchange
            raise
        shutil.rmtree(path, ignore_errors=True)
        os.rename(new, path)
    else:
        shutil.rmtree(new, ignore_errors=True)


class Generation:
    """The writer of a new, empty generation ``number`` in ``directory``.  Thread-safe.

    Records survive this process as soon as they are written, and a power failure after :meth:`sync_to`.  The slots are mapped memory
    whose disk space is preallocated, to avoid SIGBUS.  All methods raise ``OSError`` when the disk is full.
    """

    def __init__(self, directory: str, number: int, before: Generation | None = None) -> None:
        """``before`` is the previous generation, which is synced before any record of this one."""
        self.number, self._path = number, f"{directory}/new"
        shutil.rmtree(self._path, ignore_errors=True)
        os.mkdir(self._path, 0o700)
        self._log, self._data, self._seen, self._sums = (self._open(name) for name in ("log", "data", "seen", "sums"))
        self.ordered = os.fstat(self._log).st_dev if write_ordering.keeps_order(self._log) else -1
        """The device whose journal orders metadata changes after the log's records, or -1 (:mod:`.write_ordering`)."""
        begun = time.time_ns()
        self._tail = write_ordering.Tail(self._path, begun) if self.ordered >= 0 else None
        self._loose = 0
        """Length of the log that must be synced before :attr:`ordered` can be relied on."""
        self._slots: list[mmap.mmap] = []
        self._checksums = [_more(self._sums, 0, SLOTS * r.SLOT_SIZE)]
        self.synced = 0
        """Bytes of the log that are on disk, together with the old contents that they refer to."""
        self._next, self._kept, self._written, self._end, self._room = 1, 0, 0, 0, 0
        self._lock, self._copying, self._forcing = threading.Lock(), threading.Lock(), threading.Lock()
        self._closing = threading.Lock()
        self._slots.append(_more(self._seen, 0, SLOTS * r.SLOT_SIZE))
        self._write(r.BEGINNING.pack(r.MAGIC, begun))
        self._new_data, self._new_names = False, True
        _replace(self._path, directory_of(directory, number))
        self._path = directory_of(directory, number)
        self._earlier = [os.dup(fd) for fd in (before._log, before._seen)] if before is not None else []

    def _open(self, name: str) -> int:
        return os.open(f"{self._path}/{name}", os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)

    def append(self, record: r.Record) -> int:
        """Write a record and return the new length of the log."""
        whole = r.pack(record)
        with self._lock:
            return self._write(whole)

    @property
    def length(self) -> int:
        """The length of the log in bytes."""
        return self._end

    @property
    def slots(self) -> int:
        """The number of slots in use, including slot 0."""
        return self._next

    @property
    def in_order(self) -> bool:
        """Whether :attr:`ordered` can be relied on right now."""
        return self._loose <= self.synced

    def _write(self, whole: bytes) -> int:
        end = self._end + len(whole)
        if end > self._room:  # syncing is cheaper for blocks that are already allocated
            pwrite_all(self._log, bytes(ROOM + len(whole)), self._room)
            self._room += ROOM + len(whole)
        pwrite_all(self._log, whole, self._end)
        if self._tail is not None and len(whole) <= write_ordering.MOST:
            self._tail.write(whole, self._end)
        else:
            self._loose = end
        self._end = end
        if self._slots and self._slots[0][0] != GIVEN_UP:
            r.WRITTEN.pack_into(self._slots[0], r.WRITTEN_AT, end)
        return end

    # -- for a power failure -------------------------------------------------------------------------------------------------------------

    def sync_to(self, end: int) -> None:
        """Sync the log up to the offset ``end``.  Callers that arrive during a sync share the next one (group commit)."""
        if self.synced >= end:
            return
        with self._forcing:
            if self.synced < end:
                self._sync()

    def _sync(self) -> None:
        with self._lock:
            end = self._end
            new_data, self._new_data = self._new_data, False
            new_names, self._new_names = self._new_names, False
        for fd in self._earlier:
            os.fdatasync(fd)
            os.close(fd)
        self._earlier = []
        if new_data:
            os.fdatasync(self._data)
        os.fdatasync(self._log)
        if new_names:
            with syscalls.as_root():
                files.sync(self._path)
                files.sync(os.path.dirname(self._path))
        self.synced = end
        if self._tail is not None:
            with self._lock:
                self._tail.forget(end)

    def settle(self) -> None:
        """Sync the log and all slots, and record the time of that sync."""
        with self._forcing:
            if not self._slots:
                return  # it is closed
            now = time.time_ns()
            self._sync()
            os.fdatasync(self._sums)
            os.fdatasync(self._seen)
            r.SETTLED.pack_into(self._slots[0], r.SETTLED_AT, now, self.synced)

    def append_old(self, slot: int, fd: int, offset: int, size: int) -> int:
        """Save up to ``size`` bytes (at most ``CHUNK``) of the file ``fd``, and return how many there were."""
        with self._copying:
            data, at = pread_all(fd, size, offset), self._written
            size = len(data)
            if not size:
                return 0
            if size <= INLINE:
                self.append(r.Old(slot, offset, size, r.INLINE, 0, data))
                return size
            pwrite_all(self._data, data, at)
            digest = xxhash.xxh3_64_intdigest(data)
            self._written += size
            self._new_data = True
        self.append(r.Old(slot, offset, size, at, digest))
        return size

    def early(self, slot: int, fd: int, offsets: range) -> CopyAhead:
        """Start copying the chunks at ``offsets`` of the file ``fd`` in the background."""
        with self._copying:
            at, self._written = self._written, self._written + len(offsets) * offsets.step
        return CopyAhead(slot, fd, offsets, self._data, at)

    def slot(self) -> int:
        """Allocate a slot and return its number."""
        with self._lock:
            number = self._next
            if number >= len(self._checksums) * SLOTS:
                self._checksums.append(_more(self._sums, number * r.SLOT_SIZE, SLOTS * r.SLOT_SIZE))
            if number >= len(self._slots) * SLOTS:
                self._slots.append(_more(self._seen, number * r.SLOT_SIZE, SLOTS * r.SLOT_SIZE))
            self._next += 1
            return number

    def seen(self, slot: int) -> memoryview:
        """Return the mapped memory of a slot's :class:`Seen`, which can be updated without a system call."""
        return memoryview(self._slots[slot // SLOTS])[slot % SLOTS * r.SLOT_SIZE :][: r.SLOT_SIZE]

    def contents(self, slot: int) -> memoryview:
        """Return the mapped memory of a slot's :class:`Contents`."""
        return memoryview(self._checksums[slot // SLOTS])[slot % SLOTS * r.SLOT_SIZE :][: r.SLOT_SIZE]

    def sync_seen(self) -> None:
        """Sync all :class:`Seen` slots, without waiting for threads that write or sync the log."""
        with self._closing:
            if self._slots:
                os.fdatasync(self._seen)

    def keep(self) -> int:
        """Allocate the number under which a deleted file will be preserved."""
        self._kept += 1
        return self._kept

    def has_kept(self) -> None:
        """Record that a deleted file was preserved, so that the next sync includes the directory."""
        self._new_names = True

    def abandon(self, why: str) -> None:
        """Mark the generation as impossible to undo, for the reason ``why``.  Needs no disk space."""
        text = why.encode()[: r.SLOT_SIZE - 2].ljust(r.SLOT_SIZE - 1, b"\0")
        self._slots[0][: len(text) + 1] = bytes([GIVEN_UP]) + text
        os.fdatasync(self._seen)

    def close(self) -> None:
        """Close the generation's files."""
        with self._forcing, self._closing:
            self._slots, self._checksums = [], []  # in use as long as somebody has the slots of a file
            for fd in (self._log, self._data, self._seen, self._sums, *self._earlier):
                os.close(fd)
            self._earlier = []
            if self._tail is not None:
                self._tail.close()


def _more(fd: int, at: int, size: int) -> mmap.mmap:
    os.posix_fallocate(fd, at, size)
    return mmap.mmap(fd, size, offset=at)


def is_intact(data: int, old: r.Old) -> bool:
    """Return whether the contents of the record ``old`` are intact in the data file ``data``."""
    return xxhash.xxh3_64_intdigest(pread_all(data, old.size, old.position)) == old.digest


def check(path: str) -> None:
    """Raise :class:`Damaged` if the generation at ``path`` has lost records or old contents."""
    try:
        given_up, slots = read_seen(path)
        if given_up:
            return
        end = r.BEGINNING.size
        with open(f"{path}/log", "rb") as log, open(f"{path}/data", "rb") as data:
            for record, at in r.whole(log.read()):
                end = at
                if isinstance(record, r.Old) and record.position >= 0 and not is_intact(data.fileno(), record):
                    raise r.Damaged("old contents of a file have changed on the disk")
    except FileNotFoundError as e:
        raise r.Damaged(f"{e.filename} is missing") from e
    if len(slots) < r.SLOT_SIZE or end < r.WRITTEN.unpack_from(slots, r.WRITTEN_AT)[0]:
        raise r.Damaged("a record has changed on the disk")


def read_sums(path: str) -> bytes:
    """Return all checksum slots of the generation at ``path``."""
    try:
        with open(f"{path}/sums", "rb") as f:
            return f.read()
    except FileNotFoundError:
        return b""


def read_seen(path: str) -> tuple[str, bytes]:
    """Return why the generation at ``path`` was abandoned ("" if it was not), and all its :class:`Seen` slots."""
    with open(f"{path}/seen", "rb") as f:
        slots = f.read()
    return (slots[1 : r.SLOT_SIZE].rstrip(b"\0").decode(errors="replace") if slots[:1] == bytes([GIVEN_UP]) else ""), slots
