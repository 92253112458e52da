"""How the kernel tells of whoever opens a file: read leases (fcntl(2), F_SETLEASE) and permission events (fanotify(7)).

A read lease exists only while nobody has the file open for writing; who wants to, waits until the holder has let go of it.  Readers do not
notice it.  A permission event holds up everybody who opens the file, readers too, until it is answered; it is the only way to hear of them
for a file that one has open for writing oneself.  Write leases would do as well, but a program that opens with O_NONBLOCK (tar, grep -r)
gets EWOULDBLOCK then instead of waiting.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import re
import signal
import stat
import time
from collections.abc import Collection
from struct import Struct

from mig.kernel import libc, procfs
from mig.kernel.libc import oserror
from mig.records import record

FAN_CLOEXEC, FAN_NONBLOCK, FAN_CLASS_CONTENT, FAN_UNLIMITED_QUEUE, FAN_UNLIMITED_MARKS = 0x1, 0x2, 0x4, 0x10, 0x20
FAN_MARK_ADD, FAN_MARK_REMOVE = 0x1, 0x2
FAN_CLOSE_WRITE, FAN_CLOSE_NOWRITE, FAN_Q_OVERFLOW, FAN_OPEN_PERM = 0x8, 0x10, 0x4000, 0x10000
FAN_CLOSE = FAN_CLOSE_WRITE | FAN_CLOSE_NOWRITE
FAN_ALLOW = 1
AT_FDCWD = -100
_EVENT = Struct("=IBBHQii")  # event_len, vers, reserved, metadata_len, mask, fd, pid
_RESPONSE = Struct("=iI")  # fd, response
_SIGINFO_SIZE = 128
_SSI_SIGNO, _SSI_FD = 0, 20

OWN = {
    0xEF53: "ext4", 0x58465342: "XFS", 0x9123683E: "btrfs", 0xF2F52010: "F2FS", 0x2FC12FC1: "ZFS", 0x01021994: "tmpfs", 0x858458F6: "ramfs",
    0x794C7630: "overlay",
}  # fmt: skip
"""File systems that nobody but this kernel's own processes changes, and each change of a name is told (:func:`filesystem`)."""
BROKEN = signal.SIGRTMIN + 7
"""Sent when somebody waits for a lease of ours.  To be blocked in every thread: :func:`signals` reads it."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fanotify_mark.argtypes = [ctypes.c_int, ctypes.c_uint, ctypes.c_uint64, ctypes.c_int, ctypes.c_char_p]
_libc.signalfd.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_int]


def block_signals() -> None:
    """Once, in the main thread, before it starts others."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (BROKEN, signal.SIGIO))


def signals() -> int:
    """A descriptor that is readable when :func:`broken` has something to tell."""
    mask = (ctypes.c_uint64 * 16)(1 << (BROKEN - 1) | 1 << (signal.SIGIO - 1))
    fd = int(_libc.signalfd(-1, mask, os.O_CLOEXEC | os.O_NONBLOCK))
    if fd < 0:
        oserror("signalfd")
    return fd


def broken(fd: int) -> tuple[list[int], bool]:
    """Descriptors whose leases somebody waits for; and whether there may be more: those that were not to be named, or did not fit into the
    kernel's queue of signals."""
    out: list[int] = []
    lost = False
    try:
        data = os.read(fd, 64 * _SIGINFO_SIZE)
    except BlockingIOError:
        return out, lost
    for at in range(0, len(data), _SIGINFO_SIZE):
        number, which = (int.from_bytes(data[at + o : at + o + 4], "little") for o in (_SSI_SIGNO, _SSI_FD))
        if number == BROKEN:
            out.append(which)
        else:
            lost = True
    return out, lost


def filesystem(fd: int) -> int:
    """The magic number of the file system (statfs(2), f_type)."""
    buffer = (ctypes.c_uint64 * 32)()
    if _libc.fstatfs(fd, buffer) < 0:
        oserror("fstatfs")
    return buffer[0] & 0xFFFFFFFF


def take_lease(fd: int, *, named: bool = True) -> bool:
    """A read lease on ``fd``, which is open for reading only; False while somebody has the file open for writing.  ``named``:
    :func:`broken` will tell that it is this one.

    Raises ``OSError`` where there are none (``EINVAL``: NFS without delegations and others).
    """
    try:
        if named:
            fcntl.fcntl(fd, fcntl.F_SETSIG, BROKEN)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return False
    return True


def has_lease(fd: int) -> bool:
    """Whether the lease is there and nobody waits for it."""
    return fcntl.fcntl(fd, fcntl.F_GETLEASE) == fcntl.F_RDLCK


def drop_lease(fd: int) -> None:
    """Let go; whoever waits goes on."""
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)


def is_only_one(fd: int) -> bool:
    """Whether ``fd``, open for writing, is all that has this file open.  For a file that was just made: whoever opens it with O_NONBLOCK in
    the same instant gets EWOULDBLOCK."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:
        return False
    drop_lease(fd)
    return True


@record(frozen=True)
class Event:
    """Somebody opens a file (``asks``: until :meth:`Openers.allow`), or has closed it.  ``fd`` is the file, ours to close; -1: events were
    lost."""

    fd: int
    pid: int
    asks: bool
    wrote: bool = False  # who has closed it could write


class Openers:
    """Events about files that were marked.  Raises ``OSError``: ``EMFILE`` when root has too many such listeners, ``ENOSYS``, ``EINVAL``
    where the kernel was built without."""

    def __init__(self) -> None:
        flags = FAN_CLASS_CONTENT | FAN_CLOEXEC | FAN_NONBLOCK | FAN_UNLIMITED_QUEUE | FAN_UNLIMITED_MARKS
        self.fd = int(_libc.fanotify_init(flags, os.O_RDONLY | os.O_CLOEXEC | os.O_LARGEFILE))
        if self.fd < 0:
            oserror("fanotify_init")

    def watch(self, path: str) -> None:
        """Hear of whoever opens or closes the file, ourselves included."""
        if _libc.fanotify_mark(self.fd, FAN_MARK_ADD, FAN_OPEN_PERM | FAN_CLOSE, AT_FDCWD, path.encode()) < 0:
            oserror("fanotify_mark", path)

    def forget(self, path: str) -> None:
        """Hear of it no more; events that were not read yet still come, and ask."""
        _libc.fanotify_mark(self.fd, FAN_MARK_REMOVE, FAN_OPEN_PERM | FAN_CLOSE, AT_FDCWD, path.encode())

    def read(self) -> list[Event]:
        """What has happened; empty when nothing."""
        try:
            data = os.read(self.fd, 4096)
        except BlockingIOError:
            return []
        out, at = [], 0
        while at + _EVENT.size <= len(data):
            length, _, _, _, mask, fd, pid = _EVENT.unpack_from(data, at)
            out.append(Event(fd, pid, bool(mask & FAN_OPEN_PERM), bool(mask & FAN_CLOSE_WRITE)))
            at += length
        return out

    def allow(self, fd: int) -> None:
        """The file of an event that asks is opened; ``fd`` is closed."""
        try:
            os.write(self.fd, _RESPONSE.pack(fd, FAN_ALLOW))
        except OSError as e:
            if e.errno != errno.ENOENT:  # whoever asked was killed meanwhile
                raise
        finally:
            os.close(fd)

    def close(self) -> None:
        """Whoever waits goes on."""
        os.close(self.fd)


def others(
    files: Collection[tuple[int, int]], but: Collection[int] = (), only: Collection[int] = (), readers: Collection[tuple[int, int]] = ()
) -> dict[tuple[int, int], int]:
    """For each of these files (device, inode) a process that has it open for writing, or mapped and shared, if there is one.

    One pass over /proc: some 10 ms on a desktop.  ``but``: processes that do not count; ``only``: it is about these, if there are any;
    ``readers``: those of the files for which a descriptor that only reads counts too.
    """
    out: dict[tuple[int, int], int] = {}
    shared = re.compile(rb"^([0-9a-f]+-[0-9a-f]+) ...s \S+ \S+ (?:%s) " % b"|".join(b"%d" % inode for _, inode in files), re.M)
    for pid in only or [int(name) for name in os.listdir("/proc") if name.isdigit()]:
        if pid in but:
            continue
        try:
            modes = {f"fd/{fd}": _mode(f"/proc/{pid}/fd/{fd}") for fd in os.listdir(f"/proc/{pid}/fd")}
            links = [(link, files if mode & stat.S_IWUSR else readers) for link, mode in modes.items() if mode]
            with open(f"/proc/{pid}/maps", "rb") as f:
                links += [(f"map_files/{area.decode()}", files) for area in shared.findall(f.read())]
            for link, wanted in links:
                with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                    if wanted and (file := libc.identity(f"/proc/{pid}/{link}")) in wanted:
                        out.setdefault(file, pid)
        except OSError:
            continue  # it ended meanwhile
    return out


def _mode(link: str) -> int:
    """How a file with a name is open as this descriptor: S_IRUSR, S_IWUSR; 0 for O_PATH and anything else."""
    try:
        return os.lstat(link).st_mode & (stat.S_IRUSR | stat.S_IWUSR) if os.readlink(link)[0] == "/" else 0  # the link's own permissions
    except FileNotFoundError:
        return 0  # closed meanwhile


_READS = {"x86_64": {2: 1, 257: 2, 304: 2, 59: -1, 322: -1}, "aarch64": {56: 2, 265: 2, 221: -1, 281: -1}}
"""System calls that open a file: which of their arguments has the flags; -1: it is read, to be executed."""
_TRIES = 50


def opens_to_write(pid: int) -> bool:
    """Whether a process that waits for :meth:`Openers.allow` opens for writing; True as well where that cannot be told."""
    known = _READS.get(os.uname().machine, {})
    for _ in range(_TRIES):
        reads = running = False
        try:
            for tid in procfs.threads(pid):
                call = procfs.syscall(pid, tid)
                if call is None:
                    running = True  # it may be on its way into the wait
                elif (at := known.get(call.nr)) is not None:
                    if at >= 0 and call.args[at] & (os.O_ACCMODE | os.O_TRUNC):
                        return True
                    reads = True
        except OSError:
            return True
        if reads or not running:
            return not reads
        time.sleep(0.0002)
    return True
