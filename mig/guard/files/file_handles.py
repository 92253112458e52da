"""A journal of file handles (name_to_handle_at(2)), by which home's files are found again after a crash even if they were renamed."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator

import msgpack

from mig.homefs.undo import files
from mig.kernel import handles, syscalls
from mig.kernel.fullio import pread_all, write_all

_THERE, _CHANGING, _BY_PATH, _LEFT, _SHARED, _TOUCHED = 0, 1, 2, 3, 4, 5


class HandleJournal:
    """O_PATH descriptors of files by number, journaled in ``file``.  Raises ``OSError``."""

    def __init__(self, file: str) -> None:
        self._file = file
        self.fds: dict[int, int] = {}
        self.changing: set[int] = set()
        """The files whose contents may be half written."""
        self.shared: set[int] = set()
        """The directories that others have made or changed too."""
        self.touched: set[int] = set()
        """The files whose ctime others had changed before the first attempt."""
        self._noted: set[int] = set()
        with syscalls.as_root():
            self._notes = os.open(file, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        notes = pread_all(self._notes, os.fstat(self._notes).st_size, 0)
        self.is_again = bool(notes)
        """Whether an earlier attempt has left a journal, so that files may already be renamed."""
        self._find(notes)

    def _find(self, notes: bytes) -> None:
        records = msgpack.Unpacker(use_list=False, max_buffer_size=0)
        records.feed(notes)
        end, left = 0, dict[int, bytes]()
        for kind, number, top, handle in _whole(records):
            end = records.tell()
            if kind == _CHANGING:
                self.changing.add(number)
                left.pop(number, None)
                continue
            if kind == _LEFT:
                left[number] = handle
                continue
            if kind in (_SHARED, _TOUCHED):
                (self.shared if kind == _SHARED else self.touched).add(number)
                continue
            if kind == _BY_PATH:
                self._find_by_path(number, top, handle)
                continue
            with contextlib.suppress(OSError), syscalls.as_root():  # it is gone
                directory = syscalls.open_directly(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    fd = handles.opened(handle, directory)
                finally:
                    os.close(directory)
                if os.fstat(fd).st_nlink:
                    self.fds[number] = fd
                else:
                    os.close(fd)
        os.ftruncate(self._notes, end)  # a torn record would hide all that follow it
        for number, state in left.items():
            if number in self.fds and _state(self.fds[number]) != state:  # somebody has written to it since the last attempt
                os.close(self.fds.pop(number))
                self.changing.discard(number)

    def _find_by_path(self, number: int, path: bytes, inode: bytes) -> None:
        if (fd := _opened(path)) >= 0:
            if b"%d" % os.fstat(fd).st_ino == inode:
                self.fds[number] = fd
            else:
                os.close(fd)

    def add_path(self, number: int, path: bytes) -> None:
        """Register the file at ``path``, if there is one, as ``number``.  Call before anything is changed."""
        if (fd := _opened(path)) >= 0:
            self.add(number, fd, path)

    def add(self, number: int, fd: int, path: bytes) -> None:
        """Register the descriptor ``fd`` as the file ``number``.  ``path`` locates its file system."""
        self.fds[number] = fd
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

    def begin_change(self, number: int) -> None:
        """Record that the contents of the file ``number`` are about to be changed."""
        if number not in self._noted:
            self._noted.add(number)
            self.changing.add(number)
            self._note(_CHANGING, number, b"", b"")

    def _note(self, *record: int | bytes) -> None:
        write_all(self._notes, msgpack.packb(record))

    def sync(self) -> None:
        """Sync the journal to disk."""
        os.fsync(self._notes)
        with syscalls.as_root():
            files.sync(os.path.dirname(self._file))

    def close(self, *, over: bool) -> None:
        """Close all descriptors.  ``over``: the work is finished, so the journal is removed."""
        try:
            for number in () if over else self.changing & self.fds.keys():
                self._note(_LEFT, number, b"", _state(self.fds[number]))
        finally:
            for fd in (self._notes, *self.fds.values()):
                os.close(fd)
        if over:
            with syscalls.as_root():
                os.unlink(self._file)


def _state(fd: int) -> bytes:
    st = os.fstat(fd)
    return b"%d %d" % (st.st_size, st.st_mtime_ns)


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
