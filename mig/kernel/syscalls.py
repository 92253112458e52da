"""System calls that Python's ``os`` lacks, or does for the whole process where the kernel does it per thread (x86-64 numbers).

The credential calls go through ``PyDLL``: they take less than a microsecond, and giving up the interpreter lock for them costs more.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections.abc import Iterator
from ctypes import c_char_p, c_int, c_int64, c_long, c_uint, c_uint64, c_void_p
from typing import NoReturn

NR_getdents64, NR_setgroups, NR_setfsuid, NR_setfsgid, NR_capset = 217, 116, 122, 123, 126
NR_tgkill, NR_faccessat2, NR_openat2, NR_execveat = 234, 439, 437, 322
CAPS_OF_FILES = 1 << 0 | 1 << 1 | 1 << 2 | 1 << 3 | 1 << 4
"""The capabilities that setfsuid drops and restores: CHOWN, DAC_OVERRIDE, DAC_READ_SEARCH, FOWNER and FSETID."""
CAPS_OF_IDS = 1 << 6 | 1 << 7
"""The capabilities for changing IDs: SETGID and SETUID."""
CAPS_OF_LEASES = 1 << 28
"""The capability for taking leases on other users' files: LEASE."""
_CAPABILITY_VERSION_3 = 0x20080522
_PR_SET_PDEATHSIG, _PR_GET_PDEATHSIG = 1, 2
AT_FDCWD, AT_EACCESS = -100, 0x200
RESOLVE_NO_XDEV, RESOLVE_NO_MAGICLINKS, RESOLVE_NO_SYMLINKS, RESOLVE_IN_ROOT = 0x01, 0x02, 0x04, 0x10
UTIME_NOW, UTIME_OMIT = (1 << 30) - 1, (1 << 30) - 2
F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW = 36, 37, 38
F_RDLCK, F_WRLCK, F_UNLCK = 0, 1, 2
RENAME_NOREPLACE, RENAME_EXCHANGE = 1 << 0, 1 << 1
FileIds = tuple[int, int, tuple[int, ...]]
"""A thread's file system UID and GID, and its supplementary groups."""


class timespec(ctypes.Structure):
    _fields_ = [("tv_sec", c_int64), ("tv_nsec", c_int64)]


class flock_t(ctypes.Structure):
    """struct flock of fcntl(2)."""

    _fields_ = [("l_type", ctypes.c_short), ("l_whence", ctypes.c_short), ("l_start", c_int64), ("l_len", c_int64), ("l_pid", c_int)]


_libc = ctypes.CDLL(None, use_errno=True)
_held = ctypes.PyDLL(None, use_errno=True)
_held.syscall.argtypes = [c_long, c_long, c_void_p]
_held.syscall.restype = c_long
_libc.renameat2.argtypes = [c_int, c_char_p, c_int, c_char_p, c_uint]
_libc.fallocate.argtypes = [c_int, c_int, c_int64, c_int64]
_libc.utimensat.argtypes = [c_int, c_char_p, c_void_p, c_int]
_libc.flock.argtypes = [c_int, c_int]
_libc.fcntl.argtypes = [c_int, c_int, c_void_p]


def _fail() -> NoReturn:
    e = ctypes.get_errno()
    raise OSError(e, os.strerror(e))


def execveat(directory: int, name: str, argv: list[str]) -> NoReturn:
    """Execute the program ``name`` in ``directory`` with an empty environment."""
    words, environment = (c_char_p * (len(argv) + 1))(*map(os.fsencode, argv)), (c_char_p * 1)()
    _libc.syscall(c_long(NR_execveat), c_long(directory), os.fsencode(name), words, environment, c_long(0))
    _fail()


def setfsuid(uid: int) -> int:
    """Set the calling thread's file system UID, and return the previous one. -1 only queries it. The call never reports an error.

    Leaving UID 0 drops the file system capabilities, and returning to it restores them.
    """
    return int(_held.syscall(NR_setfsuid, uid, None))


@contextlib.contextmanager
def as_root() -> Iterator[None]:
    """Give the calling thread root's file system UID for the duration of the block."""
    was = setfsuid(0)
    try:
        yield
    finally:
        if was:
            setfsuid(was)


def setfsgid(gid: int) -> int:
    """Set the calling thread's file system GID, and return the previous one, like :func:`setfsuid`."""
    return int(_held.syscall(NR_setfsgid, gid, None))


def setgroups(gids: ctypes.Array[c_uint]) -> None:
    """Set the supplementary groups of the calling thread only, unlike glibc's and Python's setgroups."""
    if _held.syscall(NR_setgroups, len(gids), ctypes.addressof(gids)) < 0:
        _fail()


def file_ids() -> FileIds:
    """Return the calling thread's credentials for file access."""
    return setfsuid(-1), setfsgid(-1), tuple(os.getgroups())


@contextlib.contextmanager
def with_file_ids(ids: FileIds | None) -> Iterator[None]:
    """Give the calling thread a result of :func:`file_ids`, if any, for the duration of the block."""

    def become(uid: int, gid: int, groups: tuple[int, ...]) -> None:
        setgroups((c_uint * len(groups))(*groups))
        setfsgid(gid)
        setfsuid(uid)

    if ids is None or (was := file_ids()) == ids:
        yield
        return
    _libc.prctl(_PR_GET_PDEATHSIG, ctypes.byref(death_signal := c_int()))  # a change of credentials clears it
    become(*ids)
    try:
        yield
    finally:
        become(*was)
        _libc.prctl(_PR_SET_PDEATHSIG, c_long(death_signal.value))


def getgrouplist(user: str, gid: int) -> list[int]:
    """Return the groups of ``user``, including ``gid``.

    Python's keeps the interpreter lock while it opens /etc/group. That deadlocks a process whose thread must permit the open by fanotify.
    """
    count = c_int(64)
    while True:
        gids = (c_uint * (room := count.value))()
        if _libc.getgrouplist(c_char_p(os.fsencode(user)), c_uint(gid), gids, ctypes.byref(count)) >= 0:
            return list(gids[: count.value])
        if count.value <= room:
            _fail()


def access(path: str, mode: int) -> None:
    """Raise ``OSError`` unless the calling thread's current file system credentials allow ``mode`` (``R_OK`` …) on the file."""
    if _libc.syscall(c_long(NR_faccessat2), c_long(AT_FDCWD), c_char_p(os.fsencode(path)), c_long(mode), c_long(AT_EACCESS)) < 0:
        _fail()


def keep_capabilities(mask: int) -> None:
    """Permanently drop all capabilities of the calling thread except those in ``mask``."""
    header = (c_uint * 2)(_CAPABILITY_VERSION_3, 0)
    data = (c_uint * 6)(mask, mask, 0, 0, 0, 0)
    if _libc.syscall(c_long(NR_capset), ctypes.byref(header), ctypes.byref(data)) < 0:
        _fail()


def signal_thread(tid: int, sig: int, pid: int = 0) -> None:
    """tgkill(2) within process ``pid``, by default this one; a thread that has ended is no error."""
    if _libc.syscall(c_long(NR_tgkill), c_long(pid or os.getpid()), c_long(tid), c_long(sig)) < 0 and ctypes.get_errno() != errno.ESRCH:
        _fail()


def renameat2(src_dir: int, src: bytes, dst_dir: int, dst: bytes, flags: int) -> None:
    if _libc.renameat2(src_dir, src, dst_dir, dst, flags) < 0:
        _fail()


def getdents(fd: int, buffer: ctypes.Array[ctypes.c_char]) -> int:
    """Fill ``buffer`` with the directory's next ``struct linux_dirent64`` entries. Return the number of bytes, 0 at the end."""
    n = int(_libc.syscall(c_long(NR_getdents64), c_long(fd), buffer, c_long(len(buffer))))
    if n < 0:
        _fail()
    return n


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    if _libc.fallocate(fd, mode, offset, length) < 0:
        _fail()


def syncfs(fd: int) -> None:
    """Flush the file system that contains ``fd`` to disk, and wait for it."""
    if _libc.syncfs(fd) < 0:
        _fail()


def utimensat(path: bytes, atime: tuple[int, int], mtime: tuple[int, int]) -> None:
    """Set a file's times, each as (seconds, nanoseconds or UTIME_NOW or UTIME_OMIT). Follows symlinks, as /proc/self/fd paths require."""
    if _libc.utimensat(AT_FDCWD, path, ctypes.byref((timespec * 2)(timespec(*atime), timespec(*mtime))), 0) < 0:
        _fail()


def flock(fd: int, operation: int) -> None:
    """Call flock(2) like ``fcntl.flock``, but fail with EINTR on a signal instead of retrying."""
    if _libc.flock(fd, operation) < 0:
        _fail()


def ofd_lock(fd: int, command: int, kind: int, start: int, length: int) -> tuple[int, int, int, int]:
    """fcntl(2) with an F_OFD_ command; returns (type, start, len, pid) as the kernel left them.  EINTR as in :func:`flock`."""
    lk = flock_t(kind, os.SEEK_SET, start, length, 0)
    if _libc.fcntl(fd, command, ctypes.byref(lk)) < 0:
        _fail()
    return lk.l_type, lk.l_start, lk.l_len, lk.l_pid


def poll(fd: int, events: int, seconds: float = -1) -> bool:
    """Wait for ``events`` or a hangup of ``fd``. Return False at the timeout, or at a signal, after which ``select.poll`` would retry."""
    ready = _libc.poll((c_int * 2)(fd, events), c_long(1), int(seconds * 1000))
    if ready < 0 and ctypes.get_errno() != errno.EINTR:
        _fail()
    return bool(ready > 0)


def open_in_root(directory: int, path: str, flags: int) -> int:
    """open(2) of an existing file as if ``directory`` were the root: no link and no ``..`` leads out of it (Linux 5.6)."""
    return _openat2(directory, os.fsencode(path), flags, RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS)


def open_below(directory: int, path: str, flags: int) -> int:
    """Open an existing file like :func:`open_in_root`, but fail with ``ELOOP`` at any symbolic link."""
    return _openat2(directory, os.fsencode(path), flags, RESOLVE_IN_ROOT | RESOLVE_NO_SYMLINKS)


def open_directly(path: bytes, flags: int) -> int:
    """open(2) of an existing file by a path in which nothing is a symbolic link; raises ``OSError`` (``ELOOP``) where something is."""
    return _openat2(AT_FDCWD, path, flags, RESOLVE_NO_SYMLINKS)


def open_in_mount(path: str, flags: int) -> int:
    """Open an existing file like :func:`open_directly`, but also fail if the path crosses a mount point."""
    return _openat2(AT_FDCWD, os.fsencode(path), flags, RESOLVE_NO_SYMLINKS | RESOLVE_NO_XDEV)


def _openat2(directory: int, path: bytes, flags: int, resolve: int) -> int:
    how = (c_uint64 * 3)(flags, 0, resolve)
    fd = int(_libc.syscall(c_long(NR_openat2), c_int(directory), path, how, c_long(ctypes.sizeof(how))))
    if fd < 0:
        e = ctypes.get_errno()
        raise OSError(e, os.strerror(e), os.fsdecode(path))
    return fd
