"""Apply the changes that a job has made at its guard to home's files.

Home has rolled its files back to the checkpoint from which the guard took over.  Files that others have changed since stay as they are,
and the job's version goes into a separate directory.  Every step is idempotent, so the whole can be repeated after a crash.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial

from mig.errors import MigError
from mig.guard.files import attributes, disk_space, local_copies
from mig.guard.files.attributes import Attributes
from mig.guard.files.changes import Changes, FileInfo, Link
from mig.guard.files.contents import digest
from mig.guard.files.descriptors import Descriptors
from mig.guard.files.file_handles import HandleJournal
from mig.guard.files.half_written import OldContents
from mig.guard.files.table import BLOCK
from mig.guard.files.touched import Touches
from mig.homefs.undo.rollback import rights
from mig.homefs.undo.writer import durable
from mig.kernel import syscalls
from mig.kernel.fullio import pwrite_all

_ASIDE = b".mig-back-"
_DENIED = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EXDEV, errno.EBUSY, errno.EOPNOTSUPP)
"""The errors that no retry cures.  The guard's replica has neither home's mounts nor their flags and features."""
_PLACE = 1 << 62
"""First number for the directories in which files are parked during renames."""


class ResultApplier:
    """One attempt to apply ``changes`` to home's tree ``root``.  Needs root; raises ``OSError``.

    ``notes`` is the journal for resuming after a crash.  ``apart`` is the directory for the job's versions of conflicting files, created
    on demand.
    """

    def __init__(self, root: str, changes: Changes, notes: str, apart: str) -> None:
        self.conflicts: list[str] = []
        """The conflicting paths, as the job knows them."""
        self._changes, self._apart = changes, os.fsencode(apart)
        self._root = os.fsencode(os.path.realpath(root)).rstrip(b"/")
        self._journal = HandleJournal(notes)
        self._paths = {number: thing.origin for number, thing in changes.things.items() if thing.origin}
        self._apart_of = Descriptors()
        self._edited = Descriptors()
        """Half-written files that others have edited.  The guard has sent only the blocks that differ from them."""
        self._begun = self._journal.is_again
        """Whether anything at home may have been changed."""
        self._renamed_only = set[int]()
        """Files whose contents the job has not changed, and others have: they stay as they are."""
        self._writing = set[int]()
        self._differing, self._written_at_home, self._written_by_job = set[int](), set[int](), set[int]()
        self._intact = set[int]()
        """Files that are known to have the contents of the checkpoint, whatever their mtime."""
        self._aside: dict[int, tuple[int, bytes]] = {}
        gone = {t.origin for link in changes.gone if stat.S_ISDIR((t := changes.things[link.thing]).mode)}
        self._places = {link.above: _surviving(changes.things[link.above].origin, gone) for link in changes.gone}
        """For each directory, its nearest ancestor that is not removed, in which files are parked during renames."""
        self._place_of: dict[int, int] = {}

    def open_files(self, touches: Touches) -> None:
        """Find home's files, unless an earlier attempt has.  Call first."""
        numbers = {path: _PLACE + n for n, path in enumerate(sorted(set(self._places.values())), 1)}
        if not self._journal.is_again:
            for number, path in self._paths.items():
                self._journal.add_path(number, self._root + path)
                mode, _, mtime = self._changes.things[number].was
                if stat.S_ISDIR(mode) and number in self._fds and os.fstat(self._fds[number]).st_mtime_ns != mtime:
                    self._journal.add_shared(number)
                elif stat.S_ISREG(mode) and number in self._fds and touches.may_hide_write(os.fstat(self._fds[number])):
                    self._journal.add_touched(number)
            for path, number in numbers.items():
                self._journal.add_path(number, self._root + path)
            self._journal.commit()
        self._place_of = {directory: numbers[path] for directory, path in self._places.items()}

    @property
    def _fds(self) -> Descriptors:
        return self._journal.fds

    def changed_files(self) -> Iterator[tuple[int, int]]:
        """Yield the number and a readable descriptor (-1 if home has none) of each regular file whose contents the job may have changed."""
        for number, thing in self._changes.things.items():
            if thing.changed and thing.is_here:
                with _Opened(self._fds.get(number, -1), os.O_RDONLY) as fd:
                    yield number, fd

    def find_edits(self, blocks: Iterable[tuple[int, bytes | bytearray, int]]) -> None:
        """Leave those files to others that they have edited right after a killed attempt.  ``blocks``: the arguments of :meth:`write`."""
        things, edited = self._changes.things, set[int]()
        uncertain = {n: old for n, old in self._journal.uncertain.items() if n in things and things[n].is_here}
        for number, old in uncertain.items():
            with _Opened(self._fds[number], os.O_RDONLY) as fd:
                if fd >= 0 and old.has_other_tail(fd, things[number].size):
                    edited.add(number)
        for number, data, offset in blocks if uncertain else ():
            if number in uncertain:
                with _Opened(self._fds[number], os.O_RDONLY) as fd:
                    if fd >= 0 and uncertain[number].has_other_pages(fd, offset, data or bytes(BLOCK)):
                        edited.add(number)
        for number in edited:
            self._edited.add(number, os.dup(self._fds[number]))
            self._journal.drop(number)

    def compare_contents(self, at_home: Mapping[int, bytes], on_guard: Mapping[int, bytes]) -> None:
        """Find the changed files whose size and mtime may hide that, by their block digests or ctime.  Call before :meth:`put_names`."""
        self._differing = {number for number, digests in at_home.items() if digests and digests != on_guard[number]}
        known = self._changes.checksums
        self._written_at_home = {number for number in self._differing & known.keys() if digest(at_home[number]) != known[number]}
        self._written_by_job = {number for number in on_guard.keys() & known.keys() if digest(on_guard[number]) != known[number]}
        self._intact = {number for number in self._written_by_job if at_home[number] and digest(at_home[number]) == known[number]}
        unsure = (self._differing & self._journal.touched) - known.keys()
        self._written_at_home |= unsure
        self._written_by_job |= unsure
        deleted = {link.thing for link in self._changes.gone} - {link.thing for link in self._changes.new} - on_guard.keys()
        for number in deleted & self._fds.keys():
            if (is_intact := self._has_old_contents(number)) is None:
                self._written_at_home |= {number} & self._journal.touched
            else:
                (self._intact if is_intact else self._written_at_home).add(number)

    def _has_old_contents(self, number: int) -> bool | None:
        """Return whether a file at home has the contents of the checkpoint; None if its checksum was not compared."""
        if number in self._changes.checksums and os.fstat(self._fds[number]).st_size == (size := self._changes.things[number].was[1]):
            with _Opened(self._fds[number], os.O_RDONLY) as fd:
                if fd >= 0:
                    return digest(local_copies.digests(fd, size)) == self._changes.checksums[number]
        return None

    def check_space(self, blocks: Iterable[tuple[int, int, int]]) -> None:
        """Check that ``blocks`` fit on home's disks (:func:`mig.guard.files.disk_space.check`).  Call before :meth:`put_names`."""
        disk_space.check(self._changes, self._fds, blocks)

    # -- names -----------------------------------------------------------------------------------------------------------------------

    def put_names(self) -> None:
        """Apply all removals, renames and creations."""
        self._begun = True
        wanted = {link.thing for link in self._changes.new}
        for link in self._changes.gone:
            with self._unless_denied(partial(self._conflict, link.thing)):
                self._take_away(link, wanted)
        for link in self._changes.new:
            with self._unless_denied(partial(self._set_apart, link.thing, self._changes.things[link.thing])):
                self._put(link)
        for link in self._changes.gone:
            if link.thing in self._aside:
                self._unpark(link)
        for number, thing in self._changes.things.items():
            if not (thing.origin and thing.changed) or number in self._apart_of:
                continue
            if number not in self._fds:  # others have deleted it
                if stat.S_ISREG(thing.mode) and not self._is_unchanged(number, thing):
                    self._set_apart(number, thing)
                else:
                    self._renamed_only.add(number)
            elif not self._may_change(number, thing) or self._attributes_clash(number, thing):
                self._set_apart(number, thing)
                if stat.S_ISREG(thing.mode) and number not in self._apart_of:  # a blank: the contents are others'
                    self._renamed_only.add(number)
            elif self._is_unchanged(number, thing) and number not in self._journal.changing and not self._is_as_it_was(number, thing):
                self._renamed_only.add(number)

    @contextmanager
    def _unless_denied(self, instead: Callable[[], object]) -> Iterator[None]:
        """Bracket a change of home's files, and call ``instead`` if home denies it."""
        self._journal.renew()
        try:
            yield
        except OSError as e:
            if e.errno not in _DENIED:
                raise
            instead()

    def _is(self, number: int, st: os.stat_result | None) -> bool:
        return st is not None and number in self._fds and os.path.samestat(st, os.fstat(self._fds[number]))

    def _take_away(self, link: Link, wanted: set[int]) -> None:
        number, thing, directory = link.thing, self._changes.things[link.thing], self._fds.get(link.above, -1)
        place, aside = self._place_of[link.above], b"%s%d" % (_ASIDE, link.thing)
        if self._is(number, _look(self._fds.get(place, -1), aside)):
            self._aside[number] = place, aside
        if not self._is(number, st := _look(directory, link.name)) or st is None:
            return  # that was done before, or others have done it
        if not self._may_change(number, thing, deletes=number not in wanted):
            self.conflicts.append(os.fsdecode(self._paths[link.above].rstrip(b"/") + b"/" + link.name))
        elif number in wanted and number not in self._aside:
            os.rename(link.name, aside, src_dir_fd=directory, dst_dir_fd=self._fds.get(place, -1))
            self._aside[number] = place, aside
        elif stat.S_ISDIR(st.st_mode):
            try:
                os.rmdir(link.name, dir_fd=directory)
            except OSError as e:
                if e.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY):  # others have put something into it
                    raise
                self.conflicts.append(os.fsdecode(thing.origin))
        else:
            os.unlink(link.name, dir_fd=directory)

    def _unpark(self, link: Link) -> None:
        """Give a parked file its old name back, because it could not get its new one.  If that is taken too, report where it is."""
        (place, name), directory = self._aside.pop(link.thing), self._fds.get(link.above, -1)
        if directory >= 0 and _look(directory, link.name) is None:
            with suppress(FileNotFoundError):  # the job has removed that directory
                os.rename(name, link.name, src_dir_fd=self._fds[place], dst_dir_fd=directory)
                return
        self.conflicts.append(os.fsdecode(os.path.join(self._places[link.above], name)))

    def _put(self, link: Link) -> None:
        number, thing, directory = link.thing, self._changes.things[link.thing], self._fds.get(link.above, -1)
        path = self._paths[number] = self._paths.get(link.above, b"").rstrip(b"/") + b"/" + link.name
        st = _look(directory, link.name)
        if self._is(number, st):
            return  # that was done before
        if st is not None and stat.S_ISDIR(st.st_mode) and stat.S_ISDIR(thing.mode) and number not in self._fds:
            fd = os.open(link.name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
            if not (self._journal.is_again and st.st_mode & 0o777 == 0o700):  # else an attempt has made it just before a crash
                self._journal.add_shared(number)
            self._journal.add(number, fd, self._root + path)
        elif directory < 0 or st is not None:
            self._set_apart(number, thing)
        elif number in self._aside:
            place, name = self._aside[number]
            os.rename(name, link.name, src_dir_fd=self._fds[place], dst_dir_fd=directory)
            del self._aside[number]
        elif number in self._fds and not stat.S_ISDIR(thing.mode):
            os.link(f"/proc/self/fd/{self._fds[number]}", link.name, src_dir_fd=directory, dst_dir_fd=directory, follow_symlinks=True)
        elif thing.origin:
            self._set_apart(number, thing)  # others have deleted or moved it
        else:
            self._journal.add(number, _make(thing, link.name, directory), self._root + path)

    # -- what others have changed, too ---------------------------------------------------------------------------------------------------

    def _may_change(self, number: int, thing: FileInfo, *, deletes: bool = False) -> bool:
        """Return whether the file can be changed without a conflict: either nobody else has changed it, or the job has not."""
        st = os.stat(self._fds[number])
        if deletes and stat.S_ISLNK(st.st_mode) and os.readlink(b"", dir_fd=self._fds[number]) != thing.target:
            return False
        if number in self._journal.changing or self._is_as_it_was(number, thing) or (self._is_unchanged(number, thing) and not deletes):
            return True
        is_as_now = (st.st_mode, st.st_size, st.st_mtime_ns) == (thing.mode, thing.size, thing.mtime)  # from an earlier attempt
        return is_as_now and number not in self._differing and number not in self._written_at_home

    def _is_as_it_was(self, number: int, thing: FileInfo) -> bool:
        """Return whether a file at home is still as it was at the checkpoint."""
        st, (mode, size, mtime) = os.stat(self._fds[number]), thing.was
        if stat.S_IFMT(st.st_mode) != stat.S_IFMT(mode) or number in self._written_at_home:
            return False
        return not stat.S_ISREG(mode) or (st.st_size == size and (st.st_mtime_ns == mtime or number in self._intact))

    def _is_unchanged(self, number: int, thing: FileInfo) -> bool:
        """Return whether the job has left the file's mode, contents and mtime unchanged."""
        return (thing.mode, thing.size, thing.mtime) == thing.was and number not in self._written_by_job

    def _attributes_clash(self, number: int, thing: FileInfo) -> bool:
        if number not in self._journal.changing:
            with self._unless_denied(lambda: None):  # finish() reports that
                return self._merge(number, thing) is None
        return False

    def _conflict(self, number: int) -> bytes:
        path = self._paths.get(number, b"")
        self.conflicts.append(os.fsdecode(path))
        return path

    def _set_apart(self, number: int, thing: FileInfo) -> None:
        """Record a conflict, and redirect the job's version of the file into the ``apart`` directory if the guard has its contents."""
        path = self._conflict(number)
        if stat.S_ISDIR(thing.mode) or not (thing.is_here or stat.S_ISLNK(thing.mode)) or number in self._apart_of:
            return
        place = self._apart + path
        os.makedirs(self._apart, mode=0o700, exist_ok=True)
        if os.lstat(self._apart).st_uid != syscalls.setfsuid(-1):
            raise MigError(f"{os.fsdecode(self._apart)} is another user's", hint="have it removed: the job's version of a file goes there")
        os.makedirs(os.path.dirname(place), mode=0o755, exist_ok=True)
        with suppress(FileNotFoundError):
            os.unlink(place)
        directory = os.open(os.path.dirname(place), os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            made = _make(thing, os.path.basename(place), directory)
        finally:
            os.close(directory)
        there = self._edited.get(number, self._fds.get(number, -1))
        with _Opened(there, os.O_RDONLY) as source, _Opened(made, os.O_RDWR) as to:
            if source >= 0 and stat.S_ISREG(thing.mode):
                local_copies.copy(source, to, os.fstat(source).st_size)  # only what is different there has come
        self._apart_of.add(number, made)

    # -- contents and attributes -----------------------------------------------------------------------------------------------------

    def write(self, number: int, data: bytes | bytearray, offset: int) -> None:
        """Write one block of the file ``number``; empty ``data`` means zeros.  Call after :meth:`put_names`."""
        if number not in self._renamed_only and (data or offset < os.fstat(self._file(number)).st_size):  # else it stays a hole
            with self._writable(number) as fd:
                pwrite_all(fd, data or bytes(BLOCK), offset)

    def _writable(self, number: int) -> _Opened:
        if number not in self._apart_of and number not in self._writing:
            self._writing.add(number)
            fd, thing = self._file(number), self._changes.things[number]
            with self._unless_denied(partial(self._set_apart, number, thing)):
                # an owner can write despite the mode, which matters only if somebody has protected the file since the checkpoint
                if not (rights.owns(fd) and os.fstat(fd).st_mode == thing.was[0]):
                    syscalls.access(f"/proc/self/fd/{fd}", os.W_OK)
                with _Opened(fd, os.O_WRONLY), _Opened(fd, os.O_RDONLY) as old:
                    self._journal.begin_change(number, OldContents.read(old, thing.size) if old >= 0 else OldContents())
        self._journal.renew()
        return _Opened(self._file(number), os.O_WRONLY)

    def _file(self, number: int) -> int:
        return self._apart_of.get(number, self._fds.get(number, -1))

    def _written(self) -> Iterator[tuple[int, FileInfo]]:
        """Yield the files that must end up as the job has left them."""
        for number, thing in self._changes.things.items():
            if thing.changed and self._file(number) >= 0 and number not in self._renamed_only:
                yield number, thing

    def verify(self, digests: Mapping[int, bytes], root: str) -> None:
        """Give files their sizes, sync them, and compare what the disk has with the ``digests`` of the guard's blocks.  After the last
        :meth:`write`; raises :class:`MigError`."""
        files = [(number, thing) for number, thing in self._written() if thing.is_here]
        for number, thing in files:
            if os.fstat(self._file(number)).st_size != thing.size:
                with self._writable(number) as fd:
                    os.ftruncate(fd, thing.size)
        self.sync(root)
        for number, thing in files:
            with _Opened(self._file(number), os.O_RDONLY) as fd:
                if fd < 0:
                    continue  # another user's, and write-only
                os.fsync(fd)  # on NFS; it also reports a failed writeback
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                if local_copies.digests(fd, os.fstat(fd).st_size) != digests[number]:
                    raise MigError(
                        f"{os.fsdecode(self._paths[number])} differs from the guard's copy of {thing.size} bytes after it was written",
                        hint="the guard keeps its copy, and the transfer is retried",
                    )

    def finish(self) -> None:
        """Set all attributes, those of directories last, because they may deny access to their contents."""
        changed = [(number, thing) for number, thing in self._changes.things.items() if thing.changed and self._file(number) >= 0]
        for number, thing in sorted(changed, key=lambda item: stat.S_ISDIR(item[1].mode)):
            if (is_shared := number in self._journal.shared) and not thing.origin:
                continue
            with self._unless_denied(partial(self._conflict, number)):
                if (merged := self._merge(number, thing)) is None:
                    self._conflict(number)
                else:
                    attributes.write(self._file(number), *merged)
            if not (is_shared or number in self._renamed_only) and os.fstat(fd := self._file(number)).st_mtime_ns != thing.mtime:
                with self._unless_denied(lambda: None):  # the user may write to it, but does not own it
                    os.utime(f"/proc/self/fd/{fd}", ns=(thing.atime, thing.mtime))

    def _merge(self, number: int, thing: FileInfo) -> tuple[Attributes, Attributes] | None:
        """Return a file's attributes as they are and with the job's changes, or None if those clash with others' changes."""
        fd, after = self._file(number), thing.attributes
        if not thing.origin or number in self._apart_of:
            return attributes.read(fd), after
        if (before := self._changes.before.get(number)) is None:  # from an older guard: only the mode tells who has changed it
            now = attributes.read(fd)
            if attributes.replaced(now, after).keys() - {attributes.MODE}:
                return None
            before = attributes.replaced(after | {attributes.MODE: stat.S_IMODE(thing.was[0])}, after)
        now = attributes.read(fd, before)
        return None if attributes.clash(now, before, after) else (now, now | {name: after.get(name) for name in before})

    def sync(self, root: str) -> None:
        """Sync the changes to home's local disks.  Remote file systems store names and attributes at once."""
        devices = set()
        for fds, number in [(some, n) for some in (self._fds, self._apart_of) for n in some]:
            try:
                devices.add(os.fstat(fds[number]).st_dev)
            except OSError as e:
                if e.errno != errno.ESTALE:  # only a file of another machine is stale, such as one that was just deleted on NFS
                    raise
        with syscalls.as_root():
            durable.write_out(durable.local(devices), root)

    def close(self, *, over: bool) -> None:
        """Close all descriptors.  ``over``: everything is applied and synced, so the journal is removed."""
        self._journal.close(over=over or not self._begun)
        self._apart_of.close()
        self._edited.close()


def _surviving(path: bytes, gone: set[bytes]) -> bytes:
    while path in gone:
        path = os.path.dirname(path)
    return path


class _Opened:
    """A context that reopens the O_PATH descriptor of a regular file.  It gives -1 if there is none, or the user may not read it."""

    def __init__(self, fd: int, flags: int) -> None:
        self._from, self._flags, self._fd = fd, flags, -1

    def __enter__(self) -> int:
        if self._from >= 0 and stat.S_ISREG(os.fstat(self._from).st_mode):
            try:
                with rights.permitted((self._from, os.R_OK if self._flags == os.O_RDONLY else os.W_OK)):
                    self._fd = os.open(f"/proc/self/fd/{self._from}", self._flags | os.O_CLOEXEC)
            except PermissionError:
                if self._flags != os.O_RDONLY:
                    raise
        return self._fd

    def __exit__(self, *_: object) -> None:
        if self._fd >= 0:
            os.close(self._fd)


def _look(directory: int, name: bytes) -> os.stat_result | None:
    if directory < 0:
        return None
    try:
        return os.stat(name, dir_fd=directory, follow_symlinks=False)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return None


def _make(thing: FileInfo, name: bytes, directory: int) -> int:
    if stat.S_ISDIR(thing.mode):
        os.mkdir(name, 0o700, dir_fd=directory)
    elif stat.S_ISLNK(thing.mode):
        os.symlink(thing.target, name, dir_fd=directory)
    else:
        os.mknod(name, stat.S_IFMT(thing.mode) | 0o600, thing.rdev, dir_fd=directory)
    return os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
