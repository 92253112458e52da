"""Get notified when another process opens a file, through read leases (fcntl(2), F_SETLEASE) and permission events (fanotify(7)).

A read lease exists only while nobody has the file open for writing. A writer's open blocks until the lease is released; readers are
unaffected. A permission event blocks every opener, readers too, until it is answered. It is the only option for a file that we have open
for writing ourselves. Write leases would work too, but make an O_NONBLOCK open (tar, grep -r) fail with EWOULDBLOCK.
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

from mig.kernel import libc, map_files, process_scan, procfs, watch_quota
from mig.kernel.libc import oserror
from mig.os_errors import suppress_unless_shortage
from mig.records import record

FAN_CLOEXEC, FAN_NONBLOCK, FAN_CLASS_CONTENT, FAN_UNLIMITED_QUEUE, FAN_UNLIMITED_MARKS = 0x1, 0x2, 0x4, 0x10, 0x20
FAN_MARK_ADD, FAN_MARK_REMOVE = 0x1, 0x2
FAN_CLOSE_WRITE, FAN_CLOSE_NOWRITE, FAN_Q_OVERFLOW, FAN_OPEN_PERM, FAN_OPEN_EXEC_PERM = 0x8, 0x10, 0x4000, 0x10000, 0x40000
FAN_CLOSE = FAN_CLOSE_WRITE | FAN_CLOSE_NOWRITE
FAN_CLASS_PRE_CONTENT = 0x8
FAN_ALLOW, FAN_DENY, FAN_ERRNO_SHIFT = 1, 2, 24
AT_FDCWD = -100
_EVENT = Struct("=IBBHQii")  # event_len, vers, reserved, metadata_len, mask, fd, pid
_RESPONSE = Struct("=iI")  # fd, response
FS_IOC_FIEMAP = 0xC020660B
_FIEMAP = Struct("=QQIII4x")  # start, length, flags, mapped_extents, extent_count
_SIGINFO_SIZE = 128
_SSI_SIGNO, _SSI_FD = 0, 20

NFS, FUSE, AUTOFS = 0x6969, 0x65735546, 0x0187
OWN = {
    0xEF53: "ext4", 0x58465342: "XFS", 0x9123683E: "btrfs", 0xF2F52010: "F2FS", 0x2FC12FC1: "ZFS", 0x01021994: "tmpfs", 0x858458F6: "ramfs",
    0x794C7630: "overlay",
}  # fmt: skip
"""The local file systems, by :func:`filesystem` magic: only this kernel changes them, so it reports every change of a name."""
REMOTE = {
    NFS: ("nfs", "nfs4"), 0xFF534D42: ("cifs",), 0xFE534D42: ("smb3",), 0x517B: ("smbfs",), 0x01021997: ("9p",),
    FUSE: ("fuse", "virtiofs"), 0x00C36400: ("ceph",), 0x5346414F: ("afs",), 0x6B414653: ("afs",), 0x47504653: ("gpfs",),
    0x0BD00BD0: ("lustre",), 0x7461636F: ("ocfs2",), 0x01161970: ("gfs2",), 0x19830326: ("beegfs",), 0xAAD7AAEA: ("panfs",),
    0x18031977: ("wekafs",), 0xBEEFDEAD: ("cvfs",), 0xA501FCF5: ("vxfs",), 0x73757245: ("coda",), 0x20030528: ("pvfs2",),
    0x786F4256: ("vboxsf",),
}  # fmt: skip
"""Network and cluster file systems, whose changes by other machines this kernel does not report: magic, and types in the mount table."""
BROKEN = signal.SIGRTMIN + 7
"""The signal for a lease break. It must be blocked in every thread, because :func:`signals` reads it."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fanotify_mark.argtypes = [ctypes.c_int, ctypes.c_uint, ctypes.c_uint64, ctypes.c_int, ctypes.c_char_p]
_libc.signalfd.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_int]


def block_signals() -> None:
    """Block the lease-break signals. Call this once in the main thread, before it starts other threads."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (BROKEN, signal.SIGIO))


def signals() -> int:
    """Return a signalfd for lease breaks, to be read with :func:`broken`."""
    mask = (ctypes.c_uint64 * 16)(1 << (BROKEN - 1) | 1 << (signal.SIGIO - 1))
    fd = int(_libc.signalfd(-1, mask, os.O_CLOEXEC | os.O_NONBLOCK))
    if fd < 0:
        oserror("signalfd")
    return fd


def broken(fd: int) -> tuple[list[int], bool]:
    """Read the signalfd ``fd``. Return the descriptors whose leases are being broken, and whether there may be more.

    There may be more if a lease was taken without ``named``, or if the kernel's signal queue overflowed.
    """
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
    """Return the magic number (statfs(2), f_type) of the file system that ``fd`` is on."""
    buffer = (ctypes.c_uint64 * 32)()
    if _libc.fstatfs(fd, buffer) < 0:
        oserror("fstatfs")
    return buffer[0] & 0xFFFFFFFF


def has_timestamps(fd: int, magic: int = 0) -> bool:
    """Return whether the first store through a new mapping changes the mtime of the open file ``fd``, as it does on a disk.

    ``magic`` is the result of :func:`filesystem`, if the caller has it.
    """
    kind = OWN.get(magic or filesystem(fd))
    if kind != "overlay":
        return kind not in ("tmpfs", "ramfs")
    try:
        fcntl.ioctl(fd, FS_IOC_FIEMAP, _FIEMAP.pack(0, 1, 0, 0, 0))  # passed on to the file's layer, where only a disk has extents
    except OSError:
        return False
    return True


def take_lease(fd: int, *, named: bool = True) -> bool:
    """Take a read lease on the read-only ``fd``. Return False if the file is open for writing anywhere.

    With ``named``, :func:`broken` identifies this descriptor. Raises ``OSError`` if leases are unsupported (``EINVAL``, as on NFS
    without delegations).
    """
    try:
        if named:
            fcntl.fcntl(fd, fcntl.F_SETSIG, BROKEN)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return False
    return True


def has_lease(fd: int) -> bool:
    """Return whether ``fd`` still has its read lease and no break is pending."""
    return fcntl.fcntl(fd, fcntl.F_GETLEASE) == fcntl.F_RDLCK


def drop_lease(fd: int) -> None:
    """Release the lease on ``fd``, which unblocks any waiting opener."""
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)


def has_no_writer(fd: int) -> bool:
    """Return whether nobody has the file of the read-only ``fd`` open for writing.  Raises like :func:`take_lease`."""
    if taken := take_lease(fd):
        drop_lease(fd)
    return taken


def is_only_one(fd: int) -> bool:
    """Return whether the writable ``fd`` is the only open description of its file.

    Use it only on a newly created file: a concurrent O_NONBLOCK open would fail with EWOULDBLOCK.
    """
    try:
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:
        return False
    drop_lease(fd)
    return True


@record(frozen=True)
class Event:
    """A fanotify event: a process opens a file (``asks``; it blocks until :meth:`Openers.allow`) or has closed it.

    ``fd`` refers to the file and must be closed by the reader. It is -1 if events were lost.
    """

    fd: int
    pid: int
    asks: bool
    wrote: bool = False  # the closed description was writable


class Openers:
    """A fanotify group that reports opens and closes of the watched files.

    Raises ``OSError``: ``EMFILE`` if root has too many groups, ``ENOSYS`` or ``EINVAL`` if the kernel lacks permission events.
    """

    def __init__(self, *, denies: bool = False) -> None:
        """``denies``: :meth:`deny` will be used."""
        flags = FAN_CLASS_PRE_CONTENT if denies else FAN_CLASS_CONTENT
        flags |= FAN_CLOEXEC | FAN_NONBLOCK | FAN_UNLIMITED_QUEUE | FAN_UNLIMITED_MARKS
        self.fd = watch_quota.create("fanotify_init", flags, os.O_RDONLY | os.O_CLOEXEC | os.O_LARGEFILE)

    def watch(self, path: str, mask: int = FAN_OPEN_PERM | FAN_CLOSE) -> None:
        """Report every open and close of this file, or the events ``mask``, including our own."""
        if _libc.fanotify_mark(self.fd, FAN_MARK_ADD, mask, AT_FDCWD, os.fsencode(path)) < 0:
            oserror("fanotify_mark", path)

    def watch_open(self, fd: int, mask: int = FAN_OPEN_PERM | FAN_CLOSE) -> None:
        """Like :meth:`watch` for an open file, which saves a path walk. ``fd`` must not be ``O_PATH``."""
        if _libc.fanotify_mark(self.fd, FAN_MARK_ADD, mask, fd, None) < 0:
            oserror("fanotify_mark")

    def forget(self, fd: int) -> None:
        """Stop watching this open file. Events that are already queued are still delivered, and still need an answer."""
        _libc.fanotify_mark(self.fd, FAN_MARK_REMOVE, FAN_OPEN_PERM | FAN_CLOSE, fd, None)

    def read(self) -> list[Event]:
        """Return the queued events without blocking. Raises ``OSError`` if one is lost."""
        try:
            data = os.read(self.fd, 4096)
        except BlockingIOError:
            return []
        out, at = [], 0
        while at + _EVENT.size <= len(data):
            length, _, _, _, mask, fd, pid = _EVENT.unpack_from(data, at)
            out.append(Event(fd, pid, bool(mask & (FAN_OPEN_PERM | FAN_OPEN_EXEC_PERM)), bool(mask & FAN_CLOSE_WRITE)))
            at += length
        return out

    def read_or_skip(self) -> list[Event]:
        """Like :meth:`read`, but skip an event for which we have no descriptor. The kernel denies such an open."""
        try:
            return self.read()
        except OSError:
            return []

    def allow(self, fd: int) -> None:
        """Let the blocked open of a permission event proceed, and close the event's ``fd``."""
        try:
            self._respond(fd)
        finally:
            os.close(fd)

    def deny(self, fd: int, error: int) -> None:
        """Fail the blocked open of a permission event with ``error``, or before Linux 6.14 with ``EPERM``. Closes the event's ``fd``."""
        try:
            self._respond(fd, FAN_DENY | error << FAN_ERRNO_SHIFT)
        except OSError:
            self._respond(fd, FAN_DENY)
        finally:
            os.close(fd)

    def dismiss(self, event: Event) -> None:
        """Close the descriptor of ``event``, and only then let a blocked open proceed, so that it passes :func:`is_only_one`.

        The response names the event by the closed descriptor's number, so only the thread that calls :meth:`read` may call this.
        """
        os.close(event.fd)
        if event.asks:
            self._respond(event.fd)

    def _respond(self, fd: int, response: int = FAN_ALLOW) -> None:
        try:
            os.write(self.fd, _RESPONSE.pack(fd, response))
        except OSError as e:
            if e.errno != errno.ENOENT:  # whoever asked was killed meanwhile
                raise

    def close(self) -> None:
        """Close the fanotify group, which lets all blocked opens proceed."""
        os.close(self.fd)


def others(
    files: Collection[tuple[int, int]], but: Collection[int] = (), only: Collection[int] = (), readers: Collection[tuple[int, int]] = (),
    *, only_writers: bool = False, roots: Collection[int] = (),
) -> dict[tuple[int, int], int]:  # fmt: skip
    """Return, for each of these files (device, inode), one process that has it open for writing or mapped shared, if any does.

    This is one pass over /proc, about 10 ms on a desktop. ``but`` excludes processes, and ``only``, if given, limits the search. For the
    files in ``readers``, read-only descriptors count too. With ``only_writers``, mappings of such descriptors do not.
    Nor do the descendants of ``roots``, whenever they were forked. Raises ``OSError`` for a shortage.
    """
    out: dict[tuple[int, int], int] = {}
    shared = re.compile(rb"^0*([0-9a-f]+)-0*([0-9a-f]+) ...s \S+ \S+ (?:%s) " % b"|".join(b"%d" % inode for _, inode in files), re.M)
    for pid in only or process_scan.pids(but):
        if pid in but:
            continue
        with suppress_unless_shortage():  # it ended meanwhile
            modes = _descriptor_modes(tid := procfs.live_thread(pid), stat.S_IWUSR | stat.S_IRUSR * bool(readers))
            links = [(f"fd/{fd}", files if mode & stat.S_IWUSR else readers) for fd, mode in modes.items() if mode]
            with open(f"/proc/{tid}/maps", "rb") as f:
                areas = [f"map_files/{start.decode()}-{end.decode()}" for start, end in shared.findall(f.read())]
            links += [(area, files) for area in areas if not only_writers or _is_writable(f"/proc/{tid}/{area}")]
            for link, wanted in links:
                with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                    if wanted and (file := libc.identity(f"/proc/{tid}/{link}")) in wanted and _is_outside(pid, roots):
                        out.setdefault(file, pid)
    return out


def _is_outside(pid: int, roots: Collection[int]) -> bool:
    # a process that is gone seems to have no ancestors
    return not roots or (set(process_scan.ancestors(pid)).isdisjoint(roots) and procfs.state(pid) is not None)


def _is_writable(mapping: str) -> bool:
    try:
        return bool(map_files.mode(mapping) & stat.S_IWUSR)
    except FileNotFoundError:
        return False  # unmapped meanwhile


def _descriptor_modes(pid: int, bits: int) -> dict[str, int]:
    directory = os.open(f"/proc/{pid}/fd", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        return {fd: _mode(fd, bits, directory) for fd in os.listdir(directory)}
    finally:
        os.close(directory)


def _mode(link: str, bits: int, directory: int) -> int:
    """Return which of the access ``bits`` the descriptor at this /proc link has; none for O_PATH and for anything but a named file."""
    try:
        mode = os.lstat(link, dir_fd=directory).st_mode & bits  # the link's own permissions
        return mode if mode and procfs.readlink(link, dir_fd=directory)[0] == "/" else 0
    except FileNotFoundError:
        return 0  # closed meanwhile


_READS = {"x86_64": {2: 1, 257: 2, 304: 2, 59: -1, 322: -1}, "aarch64": {56: 2, 265: 2, 221: -1, 281: -1}}
"""The system calls that open a file, each with the index of its flags argument (-1 for exec), by architecture."""
_TRIES = 50
WRITING = os.O_ACCMODE | os.O_TRUNC
"""The flags that make an open one for writing."""


def opens_to_write(pid: int) -> bool:
    """Return whether a process that is blocked on a permission event is opening for writing. True also if that cannot be determined."""
    return open_modes(pid) != {False}


def open_modes(pid: int) -> set[bool]:
    """Return, for each thread of such a process that is opening a file, whether it does so for writing. Empty if that is unknown."""
    return {bool(flags & WRITING) for flags in open_flags(pid)}


def open_flags(pid: int) -> set[int]:
    """Return the flags of open(2) for each such thread, and 0 for an exec. Empty if they are unknown."""
    known = _READS.get(os.uname().machine, {})
    for _ in range(_TRIES):
        try:
            calls = [procfs.syscall(pid, tid) for tid in procfs.threads(pid)]
        except OSError:
            break
        opens = [(call, at) for call in calls if call is not None and (at := known.get(call.nr)) is not None]
        if opens or None not in calls:  # a running thread may be on its way into the wait
            return {call.args[at] & 0xFFFFFFFF if at >= 0 else 0 for call, at in opens}
        time.sleep(0.0002)
    return set()
