"""A journal of file handles (name_to_handle_at(2)), by which home's files are found again after a crash even if they were renamed."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Iterator

import msgpack

from mig.guard.files.descriptors import Descriptors
from mig.guard.files.half_written import OldContents
from mig.homefs.undo import files
from mig.kernel import handles, syscalls
from mig.kernel.fullio import pread_all, write_all

_THERE, _CHANGING, _BY_PATH, _LEFT, _SHARED, _TOUCHED, _ACTIVE, _DROPPED = range(8)
_ACTIVE_S = 1.0
"""An attempt changes home's files only within this time after it has written to the journal."""


class HandleJournal:
    """O_PATH descriptors of files by number, journaled in ``file``.  Raises ``OSError``."""

    def __init__(self, file: str) -> None:
        self._file = file
        self.fds = Descriptors()
        self.changing: set[int] = set()
        """The files whose contents may be half written."""
        self.shared: set[int] = set()
        """The directories that others have made or changed too."""
        self.touched: set[int] = set()
        """The files whose ctime others have changed, before the first attempt or between two."""
        self.uncertain: dict[int, OldContents] = {}
        """The files that a killed attempt has made or written, and whose ctime is too close to its end to rule out others' edits."""
        self._old: dict[int, OldContents] = {}
        self._renew_at = 0.0
        with syscalls.as_root():
            self.is_again = os.path.exists(file) and os.path.getsize(file) > 0
            """Whether an earlier attempt has left a journal, so that files may already be renamed."""
            self._path, flags = (file, 0) if self.is_again else (f"{file}.tmp", os.O_CREAT | os.O_TRUNC)
            self._notes = os.open(self._path, flags | os.O_RDWR | os.O_APPEND | os.O_CLOEXEC, 0o600)
        st = os.fstat(self._notes)
        self._note_edits(self._find(pread_all(self._notes, st.st_size, 0)), st.st_mtime + _ACTIVE_S)

    def _find(self, notes: bytes) -> dict[int, bytes]:
        """Open the files in ``notes``, and return the states in which the last attempt has left them, unless it was killed."""
        records = msgpack.Unpacker(use_list=False, max_buffer_size=0)
        records.feed(notes)
        end, left = 0, dict[int, bytes]()
        for kind, number, top, handle in _whole(records):
            end = records.tell()
            if kind == _CHANGING:
                self.changing.add(number)
                left.pop(number, None)
                self._old[number] = OldContents(top, handle)
            elif kind == _LEFT:
                left[number] = handle
            elif kind == _ACTIVE:
                left.clear()
            elif kind == _DROPPED:
                self._drop(number)
            elif kind in (_SHARED, _TOUCHED):
                (self.shared if kind == _SHARED else self.touched).add(number)
            else:
                (self._find_by_path if kind == _BY_PATH else self._find_by_handle)(number, top, handle)
        if end < len(notes):
            os.ftruncate(self._notes, end)  # a torn record would hide all that follow it
        return left

    def _note_edits(self, left: dict[int, bytes], ended: float) -> None:
        """Record the files that others have changed since the last attempt.  One that it has made or written is theirs from now on."""
        for number, st in self._regular_files():
            if not _state(st).startswith(left[number]) if number in left else st.st_ctime > ended:  # an older version omits the ctime
                if number < 0 or number in self.changing:
                    self.drop(number)
                else:
                    self.add_touched(number)
            elif number not in left and ((old := self._old.get(number, OldContents())).tail or number < 0):
                self.uncertain[number] = old

    def _regular_files(self) -> Iterator[tuple[int, os.stat_result]]:
        for number in list(self.fds):
            with contextlib.suppress(OSError):  # it is deleted, on NFS or FUSE
                if stat.S_ISREG((st := os.fstat(self.fds[number])).st_mode):
                    yield number, st

    def drop(self, number: int) -> None:
        """Record that the file ``number`` is others' from now on."""
        self._note(_DROPPED, number, b"", b"")
        self._drop(number)

    def _drop(self, number: int) -> None:
        self.changing.discard(number)
        self.fds.discard(number)

    def _find_by_handle(self, number: int, top: bytes, handle: bytes) -> None:
        try:
            with syscalls.as_root(), contextlib.ExitStack() as held:
                held.callback(os.close, directory := syscalls.open_directly(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
                held.callback(os.close, fd := handles.opened(handle, directory))
                if os.fstat(fd).st_nlink:
                    self.fds.add(number, os.dup(fd))
        except OSError as e:
            if e.errno in (errno.EMFILE, errno.ENFILE, errno.EAGAIN, errno.ENOMEM):  # else it is gone
                raise

    def _find_by_path(self, number: int, path: bytes, inode: bytes) -> None:
        if (fd := _opened(path)) >= 0:
            if b"%d" % os.fstat(fd).st_ino == inode:
                self.fds.add(number, fd)
            else:
                os.close(fd)

    def add_path(self, number: int, path: bytes) -> None:
        """Register the file at ``path``, if there is one, as ``number``.  Call before anything is changed."""
        if (fd := _opened(path)) >= 0:
            self.add(number, fd, path)

    def add(self, number: int, fd: int, path: bytes) -> None:
        """Register the descriptor ``fd`` as the file ``number``.  ``path`` locates its file system."""
        self.fds.add(number, fd)
        try:
            handle = handles.of(fd)
        except OSError:  # no handles here: if it is renamed before a crash, it counts as others'
            self._note(_BY_PATH, number, path, b"%d" % os.fstat(fd).st_ino)
        else:
            self._note(_THERE, number, _top(path, os.fstat(fd).st_dev), handle)

    def add_shared(self, number: int) -> None:
        """Record that others have made or changed the directory ``number`` too."""
        self.shared.add(number)
        self._note(_SHARED, number, b"", b"")

    def add_touched(self, number: int) -> None:
        """Record that others have changed the ctime of the file ``number``."""
        self.touched.add(number)
        self._note(_TOUCHED, number, b"", b"")

    def begin_change(self, number: int, old: OldContents) -> None:
        """Record that the contents of the file ``number`` are about to be changed.  ``old`` is empty if they cannot be read."""
        self.changing.add(number)
        self._note(_CHANGING, number, *old)

    def _note(self, *record: int | bytes) -> None:
        write_all(self._notes, msgpack.packb(record))

    def renew(self) -> None:
        """Record that this attempt is about to change a file, so that after a crash later changes are known to be others'."""
        if time.monotonic() >= self._renew_at:
            self._note(_ACTIVE, 0, b"", b"")
            os.fsync(self._notes)
            self._note(_ACTIVE, 0, b"", b"")  # the sync may have taken long
            self._renew_at = time.monotonic() + _ACTIVE_S / 2

    def commit(self) -> None:
        """Make a new journal count, once it has all files: a later attempt takes one that it lacks for deleted by others."""
        os.fsync(self._notes)
        with syscalls.as_root():
            os.rename(self._path, self._file)
            self._path = self._file
            files.sync(os.path.dirname(self._file))

    def close(self, *, over: bool) -> None:
        """Close all descriptors.  ``over``: the work is finished, so the journal is removed."""
        try:
            if self._renew_at and not over:
                for number, st in self._regular_files():
                    self._note(_LEFT, number, b"", _state(st))
        finally:
            os.close(self._notes)
            self.fds.close()
        if over:
            with syscalls.as_root():
                os.unlink(self._path)


def _state(st: os.stat_result) -> bytes:
    return b"%d %d %d" % (st.st_size, st.st_mtime_ns, st.st_ctime_ns)


def _opened(path: bytes) -> int:
    """Open ``path`` with O_PATH; -1 if the user cannot reach it."""
    try:
        above = syscalls.open_directly(os.path.dirname(path) or b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            return os.open(os.path.basename(path) or b".", os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=above)
        finally:
            os.close(above)
    except OSError as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
            raise
        return -1


def _whole(records: msgpack.Unpacker) -> Iterator[tuple[int, int, bytes, bytes]]:
    """Yield the journal's records, ignoring a torn last one."""
    while True:
        try:
            kind, number, top, handle = records.unpack()
        except (msgpack.OutOfData, ValueError, TypeError):
            return
        yield kind, number, top, handle


def _top(path: bytes, device: int) -> bytes:
    """Return the highest ancestor directory of ``path`` on the same file system."""
    while True:
        above = os.path.dirname(path)
        try:
            if above == path or os.stat(above).st_dev != device:
                return path if os.path.isdir(path) else above
        except OSError:
            return above
        path = above
