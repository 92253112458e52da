"""Replicate the undo log to a directory of the job's user, so that another node can roll the job's files back after this one has crashed.

The directory is on a file system that the nodes share, and is accessed only with the user's credentials.  Root never reads it back
(:mod:`mig.homefs.undo.rollback.from_replica`)::

    owner               the name of the replica whose job may change files; another node fences the job by changing it
    NAME/7/             a generation, in the format of :mod:`mig.homefs.undo.records`; deleted files are always copies
    NAME/complete-7     present while all changes since mark 7 are replicated; ``complete-0`` stands for the start of this run

Records are synced before the change that they describe.  The slots are synced with a *lease*, without which the guest changes nothing.
So a file's timestamp tells whether the job can have changed it.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
import stat
import threading
import time
from collections.abc import Iterator
from struct import Struct

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.homefs.undo.writer.generation import Generation, directory_of, kept_as
from mig.homefs.undo.writer.touched import File
from mig.kernel import syscalls
from mig.kernel.fullio import pread_all, pwrite_all

log = logging.getLogger(__name__)

OWNER, COMPLETE = "owner", "complete-"
LEASE = Struct("=Q")
"""In slot 0 of a replica, from ``LEASE_AT`` on: the time until which the guest may begin changes, in ns since 1970."""
LEASE_AT = 32
LEASE_NS = 3 * 10**9
WRITE_BACK_NS = 60 * 10**9
"""Time within which a write reaches a remote file system, including the skew of its server's clock."""
_PAGE = 4096
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class Replica:
    """The writer of the replica in ``directory``, which belongs to ``user``.  Thread-safe.  Raises ``OSError`` if it cannot be opened.

    If the replica cannot be written, it is marked as incomplete until the next mark, and the guest continues.
    """

    def __init__(self, directory: str, user: User) -> None:
        self._path, self._user = directory, user
        with acting_as(user):
            self._parent = syscalls.open_directly(os.fsencode(os.path.dirname(directory)), os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
            self._fd = os.open(os.path.basename(directory), _DIRECTORY, dir_fd=self._parent)
        self._lock = threading.Lock()
        self._copy: _GenerationCopy | None = None
        self._expires = self._changed = 0  # end of the lease, and the start of the last change; ns since 1970
        self._fenced = ""
        self._compared = set[int]()  # the slots of remote files whose size was checked during this lease

    def begin(self, generation: Generation, directory: str) -> None:
        """Finish the current generation, and replicate ``generation`` of the log in ``directory`` from now on."""
        with self._writing():
            if self._copy is not None:
                self._renew(0)
                self._copy.close()
                self._copy = None
        with self._writing():
            self._renew(0)
            if self._fenced:
                return
            for name in os.listdir(self._fd):
                if name.isdigit() and int(name) >= generation.number:  # left from before a rollback on this node
                    shutil.rmtree(name, dir_fd=self._fd)
            self._copy = _GenerationCopy(generation, directory, self._fd, self._path, self._user)
            self._renew(0)
            os.close(os.open(f"{COMPLETE}{generation.number}", os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=self._fd))
            os.fsync(self._fd)

    def permit(self) -> None:
        """Wait until the guest has a lease for a change.  Raises ``OSError`` if it is fenced."""
        self._changed = time.time_ns()
        if not self._holds_lease():
            with self._writing():
                if not self._holds_lease():
                    self._renew(LEASE_NS)
        if self._fenced:
            raise OSError(errno.EIO, self._fenced)

    def sync(self) -> None:
        """Wait until all records of the log are replicated, under a lease."""
        if (copy := self._copy) is not None and (copy.is_behind or not self._holds_lease()):
            with self._writing():
                if self._copy is not None:
                    self._copy.catch_up()
                if not self._holds_lease():
                    self._renew(LEASE_NS)

    def is_resized(self, file: File, fd: int) -> bool:
        """Return whether another machine has changed the size of a remote file.  Checks once per lease, because NFS flushes for it."""
        if not file.contents.remote or file.others & r.CHANGED or file.slot in self._compared:
            return False
        self._compared.add(file.slot)
        return stat.S_ISREG((st := os.stat(fd)).st_mode) and st.st_size != file.contents.size

    def prepare_rollback(self) -> str:
        """Invalidate the replica before a rollback on this node, and return why the guest is fenced, or ""."""
        with self._writing():
            self._renew(0)
            self._invalidate()
        return self._fenced

    def tick(self) -> None:
        """Sync the slots and renew the lease in the background, or give the lease up if the guest has been idle for long."""
        if self._expires and not self._fenced:
            with self._writing():
                self._renew(LEASE_NS if time.time_ns() - self._changed < WRITE_BACK_NS else 0)

    def invalidate(self) -> None:
        """Mark the replica as incomplete, because files are about to change without a record."""
        with self._lock, acting_as(self._user):
            self._invalidate()

    def close(self) -> None:
        """Close the replica.  It stays complete unless the guest never had a checkpoint, and so may continue as an ordinary process."""
        if self._copy is not None and not self._copy.generation.number:
            self.invalidate()
        with self._lock:
            if self._copy is not None:
                self._copy.close()
            for fd in (self._fd, self._parent) if self._fd >= 0 else ():
                os.close(fd)
            self._copy, self._fenced, self._fd, self._parent = None, "the file server has ended", -1, -1

    def _holds_lease(self) -> bool:
        return 0 < self._expires - time.time_ns() <= LEASE_NS

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        with self._lock, acting_as(self._user):
            try:
                yield
            except OSError as e:
                log.error("until the next checkpoint the job cannot survive a crash of this node: %s: %s", self._path, e)
                self._invalidate()

    def _renew(self, lease: int) -> None:
        """Sync the slots with a lease of ``lease`` ns.  The owner is read afterwards: a node that takes over reads the lease last."""
        now = time.time_ns()
        if not lease:
            self._expires = 0
        if self._copy is not None and not self._fenced:
            self._copy.settle(now, now + lease)
        with contextlib.suppress(FileNotFoundError):  # the user has removed the directory
            fd = os.open(OWNER, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=self._parent)
            with open(fd, "rb") as owner:
                if not self._fenced and owner.read(256) != os.fsencode(os.path.basename(self._path)):
                    self._fence("another run has taken the job over")
        self._expires, self._compared = now + lease if lease else 0, set()

    def _invalidate(self) -> None:
        try:
            for name in os.listdir(self._fd) if not self._fenced else ():
                if name.startswith(COMPLETE):
                    with contextlib.suppress(FileNotFoundError):
                        os.unlink(name, dir_fd=self._fd)
            os.fsync(self._fd)
        except OSError as e:
            if e.errno not in (errno.ENOENT, errno.ESTALE):
                self._fence(f"{self._path} can be neither written nor marked as incomplete: {e.strerror}")
        if self._copy is not None:
            self._copy.close()
        self._copy = None

    def _fence(self, why: str) -> None:
        if not self._fenced:
            log.error("the guest may not change files any more: %s", why)
            self._fenced = why


class _GenerationCopy:
    """The copy of ``generation`` from the log in ``source``, in the replica ``path`` that is open as ``into``.  Not thread-safe."""

    def __init__(self, generation: Generation, source: str, into: int, path: str, user: User) -> None:
        self.generation, self._source, self._path, self._user = generation, source, path, user
        self._from, self._to = dict[str, int](), dict[str, int]()
        self._read = self._written = r.BEGINNING.size
        self._slots = {"seen": b"", "sums": b""}
        self._unreadable: dict[int | r.Key, bytes] = {}  # paths by slot and by key
        with contextlib.ExitStack() as held:
            os.mkdir(str(generation.number), 0o700, dir_fd=into)
            self._fd = os.open(str(generation.number), _DIRECTORY, dir_fd=into)
            held.callback(os.close, self._fd)
            for name in ("log", "data", "seen", "sums"):
                with syscalls.as_root():
                    self._from[name] = os.open(f"{directory_of(source, generation.number)}/{name}", os.O_RDONLY | os.O_CLOEXEC)
                held.callback(os.close, self._from[name])
                self._to[name] = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=self._fd)
                held.callback(os.close, self._to[name])
            self._head = pread_all(self._from["log"], r.BEGINNING.size, 0)
            pwrite_all(self._to["log"], self._head, 0)
            os.fdatasync(self._to["log"])
            os.fsync(self._fd)
            self.close = held.pop_all().close

    @property
    def is_behind(self) -> bool:
        return self._read < self.generation.length

    def catch_up(self) -> None:
        """Copy and sync the new records, after the contents that they refer to."""
        if (end := self.generation.length) <= self._read:
            return
        records = [record for record, _ in r.whole(self._head + pread_all(self._from["log"], end - self._read, self._read))]
        packed = b"".join(r.pack(self._copy_contents(record)) for record in records)
        if any(isinstance(record, r.Old) and record.position >= 0 for record in records):
            os.fdatasync(self._to["data"])
        pwrite_all(self._to["log"], packed, self._written)
        os.fdatasync(self._to["log"])
        self._read, self._written = end, self._written + len(packed)

    def _copy_contents(self, record: r.Record) -> r.Record:
        """Copy the old contents or the deleted file of ``record``, and return the record for the replica."""
        match record:
            case r.Found(path=path) if path.startswith(source := os.fsencode(f"{self._source}/")):
                record = record._replace(path=os.fsencode(f"{self._path}/") + path.removeprefix(source))
                self._note_rights(record)
            case r.Found():
                self._note_rights(record)
            case r.Old():
                self._require_readable(record.slot)
                if record.position >= 0:
                    pwrite_all(self._to["data"], pread_all(self._from["data"], record.size, record.position), record.position)
            case r.Remove(key=key, kept=kept) | r.Rename(replaced=key, kept=kept) if kept and key:
                self._require_readable(key)
                self._copy_deleted(kept)
        return record

    def _note_rights(self, found: r.Found) -> None:
        """Note whether the user may read a file.  The log itself also has contents that only root could read."""
        if stat.S_ISREG(found.mode) and self._user.uid not in (0, found.uid):
            with contextlib.suppress(OSError), contextlib.ExitStack() as held:
                held.callback(os.close, fd := syscalls.open_directly(found.path, os.O_PATH | os.O_CLOEXEC))
                if ((st := os.stat(fd)).st_dev, st.st_ino) == found.key:
                    return syscalls.access(f"/proc/self/fd/{fd}", os.R_OK)
            self._unreadable[found.slot] = self._unreadable[found.key] = found.path

    def _require_readable(self, file: int | r.Key) -> None:
        if file in self._unreadable:
            raise OSError(errno.EACCES, "it overwrites or deletes a file that it may not read", os.fsdecode(self._unreadable[file]))

    def _copy_deleted(self, kept: int) -> None:
        path = kept_as(self._source, self.generation.number, kept)
        with contextlib.ExitStack() as held:
            with syscalls.as_root():
                held.callback(os.close, fd := os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
                if stat.S_ISREG(os.stat(fd).st_mode):
                    held.callback(os.close, fd := os.open(path, os.O_RDONLY | os.O_CLOEXEC))
            with contextlib.suppress(FileExistsError):  # it had another name, which the guest has deleted before
                files.copy(fd, self._fd, os.fsencode(os.path.basename(path)))
        os.fsync(self._fd)

    def settle(self, now: int, expires: int) -> None:
        """Copy and sync the slots that have changed, and then record that they are as of ``now``, and that the lease ``expires``."""
        size = self.generation.slots * r.SLOT_SIZE
        slots = {name: pread_all(self._from[name], size - r.SLOT_SIZE, r.SLOT_SIZE) for name in self._slots}
        self.catch_up()
        for name, new in reversed(slots.items()):  # a slot of "seen" without its checksum would count as a conflict
            if new != (old := self._slots[name]):
                for at in range(0, len(new), _PAGE):
                    if (page := new[at : at + _PAGE]) != old[at : at + _PAGE]:
                        pwrite_all(self._to[name], page, r.SLOT_SIZE + at)
                os.fdatasync(self._to[name])
        self._slots, head = slots, bytearray(r.SLOT_SIZE)
        r.SETTLED.pack_into(head, r.SETTLED_AT, now, self._written)
        LEASE.pack_into(head, LEASE_AT, expires)
        pwrite_all(self._to["seen"], bytes(head), 0)
        os.fdatasync(self._to["seen"])
