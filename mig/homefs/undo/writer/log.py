"""Log what the guest is about to change in home's files, so that it can be undone (:mod:`mig.homefs.undo.rollback.restore`).

The old state is saved once per generation, before the first change to it.  Logging never fails the guest's own operation: if something
cannot be written (a full disk), the generation is abandoned.

This is write-ahead logging.  A power failure never leaves a change on disk without its undo record: the first request to change
something waits for a sync, unless the file system keeps that order itself (:mod:`mig.homefs.undo.writer.write_ordering`).
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator

from mig.homefs import bind_mounts, identity, nfs
from mig.homefs.undo import aliases, files
from mig.homefs.undo import records as r
from mig.homefs.undo.checksum import BLOCK
from mig.homefs.undo.records import Key, Seen
from mig.homefs.undo.rollback import progress, retained_dirs
from mig.homefs.undo.rollback.restore import Result, undo
from mig.homefs.undo.rollback.rights import ROOT, User
from mig.homefs.undo.writer import copy_on_write, durable, other_changes
from mig.homefs.undo.writer.generation import Generation, clear_generation, kept_as, numbers_in, remove_generation
from mig.homefs.undo.writer.other_writers import SharedFlags
from mig.homefs.undo.writer.replica import Replica
from mig.homefs.undo.writer.touched import Checksum, File, state
from mig.kernel import openers, syscalls
from mig.kernel.openers import REMOTE

log = logging.getLogger(__name__)

SETTLE_S = 2.0
"""Seconds between syncs of the slots, which hold the state of the guest's files."""


class UndoLog:
    """The undo log of one guest.  The lock ``names`` is held during namespace changes, so that they are logged in execution order."""

    def __init__(self, hidden: Counter[Key], root: str = "/") -> None:
        """``hidden`` receives the count of the log's own links to deleted files.  ``root`` is the tree that the guest sees."""
        self.files: dict[Key, File] = {}
        self.names = threading.RLock()
        self.hidden = hidden
        self.directory = ""
        self.retained = retained_dirs.RetainedDirs()
        self.replica: Replica | None = None
        self._root, self._paths = root, aliases.CanonicalPaths()
        self.writers = SharedFlags(lambda: self.files, lambda: self._active)
        self._remote: dict[int, bool | None] = {}
        """Whether each device is a remote file system; None for one that stores nothing, such as sysfs."""
        self._kept: dict[int, dict[Key, int]] = {}
        """For each generation, the deleted files that it preserves as hard links, with their numbers."""
        self._generation: Generation | None = None
        self._active: Generation | None = None
        """The current generation, or None if it was abandoned."""
        self._lock = threading.RLock()
        self._devices = set[int]()
        """Devices on which the guest has changed something in this generation."""
        self._syncer = durable.MarkSyncer(root)
        self._over: list[Generation] = []
        """Finished generations to close in the background, because closing may wait for the disk."""
        self._end = threading.Event()
        self._settler: threading.Thread | None = None
        self._changed = False
        """Whether anything has changed since the last :meth:`Generation.settle`."""
        self._settling = threading.Lock()
        """Keeps a rollback from removing a generation during its sync, which would look like a disk failure."""

    # -- generations -----------------------------------------------------------------------------------------------------------------

    @property
    def on(self) -> bool:
        """Whether logging is on, that is, a mark has been set."""
        return self._generation is not None

    def mark(self, number: int, directory: str, user: User = ROOT) -> None:
        """Set a checkpoint mark: log further changes in the generation ``number``.  The guest must be frozen.  Raises ``OSError``."""
        if self._settler is None:  # first: there may be no thread to be had
            (settler := threading.Thread(target=self._settle, name="settling", daemon=True)).start()
            self._settler = settler
        directory = os.path.realpath(directory)
        self.writers.begin_generation()
        if self._generation is None:
            self.retained = retained_dirs.RetainedDirs(directory, user)
        fresh = Generation(directory, number, self._generation)
        if self.replica is not None:
            self.replica.begin(fresh, directory)
        if self._generation is not None:
            self._over.append(self._generation)
        self.directory, self.files = directory, {}
        self._generation = self._active = fresh
        self._changed = True  # the end of the one before
        self._kept[number] = {}
        self._syncer.schedule(number, directory, self._devices)
        self._devices = set()

    def forget(self, before: int) -> None:
        """Remove the generations older than the mark ``before``."""
        self._remove([n for n in self._numbers() if n < before])

    def off(self) -> None:
        """Stop logging and empty the log's directory."""
        if self.replica is not None:
            self.replica.invalidate()
        self._syncer.invalidate()
        if self._generation is not None:
            self._over.append(self._generation)
        self._generation = self._active = None
        self._close_over()
        self.files, self.retained = {}, retained_dirs.RetainedDirs()
        self.writers.close()
        self._remove(self._numbers())
        if self.directory:
            retained_dirs.forget(self.directory)
            progress.forget(self.directory)
            durable.forget(self.directory)

    def close(self) -> None:
        """Stop the background threads, and leave the log on disk."""
        self._syncer.invalidate()
        self._end.set()
        if self._settler is not None:
            self._settler.join()
        if self.replica is not None:
            self.replica.close()
        self.writers.close()

    def _settle(self) -> None:
        while not self._end.wait(SETTLE_S):
            with self._settling:
                self._close_over()
                if self.replica is not None:
                    self.replica.tick()
                changed, self._changed = self._changed, False
                if changed and (noting := self._active) is not None:
                    try:
                        noting.settle()
                    except OSError as e:
                        self.failed(e)

    def _close_over(self) -> None:
        with contextlib.suppress(IndexError):  # there is none left
            while True:
                self._over.pop().close()

    def undo(self, to: int, directory: str = "", user: User = ROOT) -> Result:
        """Undo all changes since the mark ``to``.  The guest must have no mount.  Raises ``OSError``.

        ``directory`` names a log that an earlier file server has left, and is used if this one has set no mark yet.
        """
        self.directory = self.directory or (os.path.realpath(directory) if directory else "")
        if not self.directory:
            return Result(["nothing was noted"])
        if self.replica is not None and (why := self.replica.prepare_rollback()):
            return Result([why])
        self._syncer.invalidate()
        with self._settling:
            durable.forget(self.directory)
            done = undo(self.directory, to, user=user, root=self._root, watched=self.on, unshared=self.writers.sole_writer.proven())
            if not done.conflicts:
                self._remove([n for n in self._numbers() if n > to])
                if to in self._kept:  # its empty log stays until the next is there, for which there may be no room
                    self._expose(to)
                self.retained = retained_dirs.RetainedDirs(self.directory, user)
                self.mark(to, self.directory, user)
        return done

    def _numbers(self) -> list[int]:
        """Return the numbers of all generations, including those of an earlier file server."""
        return sorted({*self._kept, *(numbers_in(self.directory) if self.directory else ())})

    def _remove(self, generations: list[int]) -> None:
        for number in generations:
            if number in self._kept:
                self._expose(number)
                del self._kept[number]
            remove_generation(self.directory, number)

    def _expose(self, number: int) -> None:
        """Stop subtracting a generation's hard links from the link counts that the guest sees."""
        kept, self._kept[number] = self._kept[number], {}
        for key in kept:
            self.hidden[key] -= 1
            if not self.hidden[key]:
                del self.hidden[key]

    def failed(self, e: OSError) -> None:
        """Abandon the current generation because of the error ``e``."""
        self.abandon("there was no room on home's disk" if e.errno in (errno.ENOSPC, errno.EDQUOT) else str(e.strerror or e))

    def abandon(self, why: str) -> None:
        """Abandon the current generation.  Neither it nor earlier ones can be undone now, so their disk space is freed."""
        with self._lock:
            if self.replica is not None:
                self.replica.invalidate()
            noting, self._active, self.files = self._active, None, {}
            if noting is None:
                return
            log.error("the guest's changes to home's files cannot be undone until its next checkpoint: %s", why)
            noting.abandon(why)
            with syscalls.as_root():
                for number in self._kept:
                    self._expose(number)
                    with contextlib.suppress(OSError):  # the guest's own request must not fail for it
                        clear_generation(self.directory, number)

    # -- what is there before a change ---------------------------------------------------------------------------------------------------

    def touch(self, key: Key, fd: int, *, known_as: Callable[[Key], str], writes: bool = False) -> File | None:
        """Log a file's attributes unless this generation has them, and return its state; None if the file is not logged.

        ``known_as`` returns the path that the guest has last used for a file.  ``writes``: the guest has ``fd`` open for writing.
        Raises ``OSError`` if the guest is fenced (:mod:`.replica`).
        """
        if self.replica is not None:
            self.replica.permit()
        known = self.files.get(key)
        if (known is not None and known.found is None) or self._active is None:
            return known
        with self._lock:
            if (noting := self._active) is None:
                return None
            try:
                st, known = os.stat(fd), self.files.get(key)
                if known is not None and known.found is not None and known.is_read_only and not bind_mounts.is_read_only(fd):
                    known = None  # a rollback needs the writable path
                if known is not None and (known.changing or known.found in (None, state(st))):
                    return known  # else all was refused so far, and others have changed it since
                is_remote = self._is_remote(key, fd)
                if st.st_nlink == 0 or is_remote is None or (is_remote and st.st_nlink == 1 and nfs.is_silly_renamed(fd)):
                    return None  # it had gone before the mark, or is of the guest's own making; or it is like a device
                # statfs(2) comes second because NFS never caches it
                is_read_only = not os.access(f"/proc/self/fd/{fd}", os.W_OK, effective_ids=True) and bind_mounts.is_read_only(fd)
                path, xattrs, slot = self._path(st, fd, known_as, is_read_only=is_read_only), files.xattrs(fd), noting.slot()
                found = r.Found(
                    slot, key, st.st_mode, st.st_uid, st.st_gid, st.st_size, st.st_atime_ns, st.st_mtime_ns, st.st_ctime_ns, st.st_nlink,
                    path, xattrs, self._held(path, fd, writes=writes), self._handle(key, fd),
                )  # fmt: skip
                seen = Seen(0, st.st_ctime_ns, st.st_nlink, st.st_mode, st.st_uid, st.st_gid)
                file = self._file(noting, key, slot, seen, st.st_size if stat.S_ISREG(st.st_mode) else 0, r.xattr_digest(xattrs))
                file.found, file.seen[r.UNCHANGED_AT], file.is_read_only = state(st), 1, is_read_only
                file.noted = noting.append(found)
                self.files[key] = file
                if stat.S_ISREG(st.st_mode):
                    self.writers.watch(file, fd, shared=True)
                return file
            except OSError as e:
                self.failed(e)
                return None

    def _is_remote(self, key: Key, fd: int) -> bool | None:
        if key[0] not in self._remote:
            kind = openers.filesystem(fd)
            self._remote[key[0]] = kind in REMOTE if kind in REMOTE or kind in openers.OWN or os.fstatvfs(fd).f_blocks else None
        return self._remote[key[0]]

    def _handle(self, key: Key, fd: int) -> bytes:
        return b"" if self._remote[key[0]] else identity.handle(fd)

    def _held(self, path: bytes, fd: int, *, writes: bool) -> int:
        """Compute :attr:`r.Found.held` for a file.  The calling thread must have the guest's credentials."""
        held = r.GRANTED if writes and not os.access(f"/proc/self/fd/{fd}", os.W_OK, effective_ids=True) else 0
        with syscalls.as_root():
            root = os.open(self._root, os.O_PATH | os.O_CLOEXEC)
        try:
            os.lstat(os.path.relpath(path, os.fsencode(self._root)), dir_fd=root)
        except PermissionError:
            held |= r.CLOSED
        except (FileNotFoundError, NotADirectoryError):
            pass  # renamed just now: an undo reports that
        finally:
            os.close(root)
        return held

    def _path(self, st: os.stat_result, fd: int, known_as: Callable[[Key], str], *, is_read_only: bool) -> bytes:
        """Return the path by which a rollback finds the file.  If the name of ``fd`` is deleted: a link in the log, or another name."""
        key, path = (st.st_dev, st.st_ino), os.readlink(os.fsencode(f"/proc/self/fd/{fd}"))
        if not (path.endswith(b" (deleted)") or (self._remote[key[0]] and nfs.is_silly_renamed(fd))):
            return path if is_read_only else self._paths.choose(fd, st, path)
        for number, kept in self._kept.items():
            if key in kept:
                return os.fsencode(kept_as(self.directory, number, kept[key]))
        try:
            return os.fsencode(kept_as(self.directory, *self._keep(key, lambda path: files.link(fd, path))))
        except OSError as e:
            if other := files.find_name(key, os.fsencode(self._root + known_as(key)), os.path.dirname(path)):
                return other
            if e.errno == errno.EXDEV:
                raise OSError(e.errno, "it has changed a file whose name is deleted, on another disk") from e
            raise

    def _file(self, noting: Generation, key: Key, slot: int, seen: Seen, size: int, xattrs: int, *, new: bool = False) -> File:
        """Create a file's state and fill its slots.  This precedes its record, because the server may be killed in between."""
        self._devices.add(key[0])
        its, contents = noting.seen(slot), Checksum(noting.contents(slot), size, xattrs, remote=bool(self._remote.get(key[0])))
        its[: r.SLOT.size] = r.SLOT.pack(*seen[:7])
        saved, attributes = bytearray(-(-size // BLOCK)), (seen.mode, seen.uid, seen.gid)
        is_ordered = key[0] == noting.ordered
        return File(slot, size, new, its, its[:16].cast("Q"), contents, seen.links, attributes, saved=saved, ordered=is_ordered)

    # -- around a change -----------------------------------------------------------------------------------------------------------------

    def save(self, file: File, fd: int, start: int, end: int) -> None:
        """Save the contents from ``start`` to ``end``, which are about to be overwritten."""
        try:
            if (noting := self._active) is not None:
                copy_on_write.save(file, noting, fd, start, end)
        except OSError as e:
            self.failed(e)

    def begin_change(self, file: File, fd: int, exclusive: int, *, empties: bool = False) -> None:
        """Begin a change of the file, and wait until its undo records are safe on disk.

        ``exclusive``: see :attr:`File.exclusive_generation`; ignored for directories.  ``empties``: the change truncates
        the file to zero and overwrites nothing.
        """
        if (noting := self._active) is not None:
            is_ordered = file.ordered and noting.in_order
            needed = max(file.beside, 0 if empties and is_ordered else file.text, 0 if is_ordered else file.noted)
            try:
                noting.sync_to(needed)
            except OSError as e:
                self.failed(e)
        if self.replica is not None:
            self.replica.sync()
        with file.lock:
            if not file.changing:
                if self.replica is not None and noting is not None and self.replica.is_resized(file, fd):
                    self._note_others(file, r.CHANGED)
                if noting is not None and (not exclusive or exclusive != file.exclusive_generation):
                    self._note_others(file, other_changes.of_contents(file, fd))
                    file.exclusive_generation = exclusive
                file.times[0] = time.time_ns()
            file.changing += 1

    def check_attributes(self, file: File, fd: int) -> None:
        """Detect attribute changes by other processes before the guest's own change masks them, and record that it makes one."""
        if (noting := self._active) is not None and not (file.new or file.seen[r.RIGHTS_AT]):
            file.seen[r.RIGHTS_AT] = 1  # without this, a rollback takes a new mode for another's
            try:
                noting.sync_seen()
            except OSError as e:
                self.failed(e)
            if self.replica is not None:
                self.replica.tick()
        if self._active is not None:
            self._note_others(file, other_changes.of_attributes(file, fd))

    def _note_others(self, file: File, bits: int) -> None:
        if not bits & ~file.others or (noting := self._active) is None:
            return
        file.others |= bits
        r.OTHERS.pack_into(file.seen, r.SLOT.size - r.OTHERS.size, file.others)
        try:
            noting.sync_seen()
        except OSError as e:
            self.failed(e)

    def end_change(self, file: File, *, refused: bool = False) -> None:
        """End a change of the file's contents or entries.  ``refused``: the request failed and changed nothing."""
        self._changed = True
        with file.lock:
            if file.found is not None and not refused:
                file.found, file.seen[r.UNCHANGED_AT] = None, 0
            file.changing -= 1
            now = time.time_ns()
            if file.found is None:
                file.times[1] = now
            file.times[0] = now if file.changing else 0

    def end_metadata_change(self, file: File, fd: int, *, refused: bool = False, attributes: bool = True) -> None:
        """End a change that may also have altered the file's link count and, with ``attributes``, its mode, owner and extended
        attributes.
        """
        with file.lock:  # before it is said that nothing changes any more: we may be killed in between
            try:
                if self._active is not None and not (refused and file.found is not None):
                    st = os.stat(fd)
                    file.links = st.st_nlink
                    if attributes and not refused:
                        file.attributes = st.st_mode, st.st_uid, st.st_gid
                        file.contents.has_xattrs(r.xattr_digest(files.xattrs(fd)))
                    file.seen[: r.SLOT.size] = r.SLOT.pack(*file.times, file.links, *file.attributes, file.others)
            except OSError as e:
                self.failed(e)
        self.end_change(file, refused=refused)

    def end_removal(self, file: File, links: int, *, refused: bool) -> None:
        """End the removal of one of the file's ``links`` names, without examining it."""
        with file.lock:
            if self._active is not None and not refused:
                file.links = links - 1
                file.seen[: r.SLOT.size] = r.SLOT.pack(*file.times, file.links, *file.attributes, file.others)
        self.end_change(file, refused=refused)

    @contextlib.contextmanager
    def own_change(self, key: Key, fd: int) -> Iterator[None]:
        """Bracket a change by the file server itself, which need not be undone and must not look like a conflict."""
        if (file := self.files.get(key)) is None:
            yield
            return
        self.begin_change(file, fd, 0)
        try:
            yield
        finally:
            self.end_metadata_change(file, fd)

    # -- names, while `names` is held ------------------------------------------------------------------------------------------------------

    def note(self, record: r.Record, directory: File) -> None:
        """Log a namespace change in ``directory`` before it is made, or its failure afterwards."""
        try:
            if self._active is not None:
                directory.noted = self._active.append(record)
        except OSError as e:
            self.failed(e)

    def note_created(self, key: Key, fd: int) -> None:
        """Log the file that the guest has just created."""
        with self._lock:
            noting = self._active
            if noting is None:
                return
            try:
                slot, st = noting.slot(), os.stat(fd)
                seen = Seen(0, max(time.time_ns(), st.st_ctime_ns), st.st_nlink, st.st_mode, st.st_uid, st.st_gid)
                xattrs = 0 if self._is_remote(key, fd) or not stat.S_ISREG(st.st_mode) else r.xattr_digest(files.xattrs(fd))
                file = self._file(noting, key, slot, seen, 0, xattrs, new=True)
                noting.append(r.New(slot, key, self._handle(key, fd)))
                self.files[key] = file
                if stat.S_ISREG(st.st_mode):
                    self.writers.watch(file, fd, shared=False)
            except OSError as e:
                self.failed(e)

    def keep(self, fd: int, st: os.stat_result) -> int:
        """Preserve a file that is about to lose a name, if it existed at the mark.  Returns its number for the record, or 0."""
        key = st.st_dev, st.st_ino
        known = self.files.get(key)
        if self._active is None or stat.S_ISDIR(st.st_mode) or (known is not None and known.new):
            return 0
        try:
            with self._lock:
                if known is not None and known.contents.size > known.size and self._active is not None:
                    # A copy has the appended data, so the file must count as written even if the guest truncates it to its old size.
                    self._active.append(r.Old(known.slot, known.size, 0, r.INLINE, 0))
                return self._keep(key, lambda path: files.keep(fd, path))[1]
        except PermissionError:
            self.abandon("it has deleted a file that it may not read, on another disk")
            return 0
        except OSError as e:
            self.failed(e)
            return 0

    def _keep(self, key: Key, keep: Callable[[str], bool]) -> tuple[int, int]:
        """Preserve a file by calling ``keep``, which returns whether it made a link.  Returns the generation and the file's number in
        it.
        """
        noting = self._active
        if noting is None:
            return 0, 0
        generation = noting.number
        links = self._kept[generation]
        if key not in links:
            number = noting.keep()
            is_link = keep(kept_as(self.directory, generation, number))
            noting.has_kept()
            if not is_link:
                return generation, number
            links[key] = number
            self.hidden[key] += 1
        return generation, links[key]

    def forget_file(self, key: Key, links: int) -> None:
        """Forget a file that had ``links`` names if its last one was just removed, because its inode number may be reused."""
        if links <= 1 and key not in self.hidden:
            self.files.pop(key, None)
