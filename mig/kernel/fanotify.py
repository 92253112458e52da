"""Watch files and directories for changes with fanotify(7), which unlike inotify tells our own changes from those of others."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import termios
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import NamedTuple

from mig.kernel import procfs, watch_quota
from mig.kernel.inotify import IN_CLOSE_WRITE, IN_OPEN
from mig.kernel.libc import oserror
from mig.kernel.ready import readable
from mig.kernel.tracepoints import close_later

TARGET = "anon_inode:[fanotify]"
FAN_Q_OVERFLOW = 0x4000
_FAN_CLOEXEC, _FAN_NONBLOCK, _FAN_REPORT_FID, _FAN_REPORT_DFID_NAME = 0x1, 0x2, 0x200, 0xC00
_FAN_MARK_ADD, _FAN_MARK_FLUSH, _FAN_EVENT_ON_CHILD, _FAN_ONDIR = 0x1, 0x80, 0x08000000, 0x40000000
_FAN_ACCESS, _FAN_MARK_MOUNT = 0x1, 0x10
_AT_FDCWD = -100
_EVENT = Struct("=IBBHQii")  # event_len, vers, reserved, metadata_len, mask, fd, pid
_INFO = Struct("=BBH8xI")  # info_type, pad, len, fsid, handle_bytes; then handle_type and the handle
_HANDLE_AT = 12
_INFO_FID = 1

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fanotify_mark.argtypes = [ctypes.c_int, ctypes.c_uint, ctypes.c_uint64, ctypes.c_int, ctypes.c_char_p]


class Mark(NamedTuple):
    """A mark as fdinfo shows it: of an ``inode`` on a ``device``, of that whole file system, or of a ``mount``. The rest is 0."""

    device: int
    inode: int
    mount: int
    mask: int


def marks(pid: int, fd: int) -> Iterator[Mark]:
    """Yield the marks of a process's fanotify group. Raises ``ProcessLookupError`` if that is gone."""
    extra = procfs.descriptor(pid, fd).extra
    for first in ("ino", "sdev", "mnt_id"):
        for line in extra.get(f"fanotify {first}", ()):
            fields = dict(word.split(":") for word in f"{first}:{line}".split())
            sdev, inode, mount, mask = (int(fields.get(name, "0"), 16) for name in ("sdev", "ino", "mnt_id", "mask"))
            yield Mark(os.makedev(sdev >> 20, sdev & 0xFFFFF), inode, mount, mask)


class Change(NamedTuple):
    """One event. The bits of ``mask`` are those of inotify."""

    is_own: bool
    """Whether this process has made the change."""
    mask: int
    file: bytes
    """The handle (:mod:`mig.kernel.handles`) of the file or directory; empty if the event is about a directory entry."""
    directory: bytes
    name: bytes
    """The handle of its directory, and its name there. Both are empty for an event on a directory itself."""
    pid: int = 0
    """The process that has made the change. Without privileges it is 0 for any other."""


class ChangeWatcher:
    """A fanotify group, which needs no privilege. Its methods and its constructor raise ``OSError``."""

    def __init__(self) -> None:
        flags = _FAN_CLOEXEC | _FAN_NONBLOCK | _FAN_REPORT_FID | _FAN_REPORT_DFID_NAME
        self._fd = watch_quota.create("fanotify_init", flags, os.O_RDONLY)

    def add(self, path: str, mask: int, *, is_directory: bool) -> None:
        """Report the events ``mask`` of a file, or of a directory and its entries."""
        mask |= _FAN_ONDIR | _FAN_EVENT_ON_CHILD if is_directory else 0
        if _libc.fanotify_mark(self._fd, _FAN_MARK_ADD, mask, _AT_FDCWD, os.fsencode(path)) < 0:
            oserror("fanotify_mark", path)

    def clear(self) -> None:
        """Stop reporting the events of all files. Those that are queued stay."""
        if _libc.fanotify_mark(self._fd, _FAN_MARK_FLUSH, 0, _AT_FDCWD, None) < 0:
            oserror("fanotify_mark")

    def read(self) -> Iterator[Change]:
        """Yield the queued events without blocking."""
        while True:
            try:
                data = os.read(self._fd, 1 << 16)
            except BlockingIOError:
                return
            start = 0
            while start < len(data):
                length, _, _, header, mask, _, pid = _EVENT.unpack_from(data, start)
                at, file, directory, name = start + header, b"", b"", b""
                start += length
                while at < start:
                    kind, _, size, handle_bytes = _INFO.unpack_from(data, at)
                    end = at + _HANDLE_AT + 8 + handle_bytes
                    handle, its_name = data[at + _HANDLE_AT : end], data[end : at + size].partition(b"\0")[0]
                    if kind == _INFO_FID or its_name in (b"", b"."):
                        file = handle
                    else:
                        directory, name = handle, its_name
                    at += size
                yield Change(pid == os.getpid(), mask, file, directory, name, pid)

    def close(self) -> None:
        os.close(self._fd)


class Access(NamedTuple):
    """An open of a file or a listing of a directory."""

    pid: int
    """0 if ``error`` is set."""
    path: str
    """The canonical path in the opener's mount namespace; empty for a listing, or if ``error`` is set."""
    error: int = 0
    """Why the kernel could not open the file again to report it, or ``ENOBUFS`` if events have been lost."""


class AccessRecorder:
    """Records the listings of ``directory``, also on a file system without handles. Needs root; raises ``OSError``."""

    def __init__(self, directory: str) -> None:
        fd = watch_quota.create("fanotify_init", _FAN_CLOEXEC | _FAN_NONBLOCK, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        self._fds = [fd]
        try:
            self._fds.append(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))  # a later lookup might wait for FUSE
            self._mark(_FAN_MARK_ADD, _FAN_ACCESS | _FAN_ONDIR)
        except OSError:
            self.close()
            raise

    def record_opens(self, on: bool) -> None:
        """Start or stop recording the opens of all files on the directory's mount. The kernel merges equal ones that are queued."""
        self._mark(_FAN_MARK_MOUNT | (_FAN_MARK_ADD if on else _FAN_MARK_FLUSH), IN_OPEN)

    def _mark(self, flags: int, mask: int) -> None:
        if _libc.fanotify_mark(self._fds[0], flags, mask, self._fds[1], None) < 0:
            oserror("fanotify_mark")

    def take(self) -> list[Access]:
        """Return the events that are queued now; none after :meth:`close`."""
        size = int.from_bytes(fcntl.ioctl(self._fds[0], termios.FIONREAD, bytes(4)), "little") if self._fds else 0
        return [self._read() for _ in range(size // _EVENT.size)]

    def _read(self) -> Access:
        try:
            *_, mask, fd, pid = _EVENT.unpack(os.read(self._fds[0], _EVENT.size))  # a longer read would hide an event's error
        except OSError as e:
            return Access(0, "", e.errno or errno.EIO)
        if mask & FAN_Q_OVERFLOW:
            return Access(0, "", errno.ENOBUFS)
        try:
            return Access(pid, os.readlink(f"/proc/self/fd/{fd}").removesuffix(" (deleted)") if mask & IN_OPEN else "")
        finally:
            os.close(fd)

    def close(self) -> None:
        """Stop recording. Idempotent."""
        fds, self._fds = self._fds, []
        close_later(fds)


class OpenWatcher:
    """Reports who opens these pipes, or closes them after writing. The constructor needs root and Linux 6.8, and raises ``OSError``."""

    def __init__(self, paths: Iterable[str]) -> None:
        self.fd = watch_quota.create("fanotify_init", _FAN_CLOEXEC | _FAN_NONBLOCK | _FAN_REPORT_FID, os.O_RDONLY)
        for path in paths:
            if _libc.fanotify_mark(self.fd, _FAN_MARK_ADD, IN_OPEN | IN_CLOSE_WRITE, _AT_FDCWD, os.fsencode(path)) < 0:
                self.close()
                oserror("fanotify_mark", path)

    def read(self) -> Iterator[tuple[int, int]]:
        """Yield the PID and the inotify mask of each queued event, without blocking."""
        while readable(self.fd, seconds=0):
            data, at = os.read(self.fd, 1 << 16), 0
            while at < len(data):
                length, _, _, _, mask, _, pid = _EVENT.unpack_from(data, at)
                at += length
                yield pid, mask

    def close(self) -> None:
        """Stop watching."""
        close_later([self.fd])
