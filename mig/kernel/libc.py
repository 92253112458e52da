"""System calls that Python's ``os`` lacks: one function a call, named and ordered as in its man page, ``OSError`` on failure.

``argtypes`` are set once at import, so this is safe to use from several threads.  Constants keep the kernel's spelling.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import signal
import struct
from typing import NoReturn

from mig.kernel import portable, procfs

if platform.machine() != "x86_64":
    raise ImportError("mig knows the system call numbers of x86-64 only")

CLONE_NEWTIME = 0x00000080
CLONE_VM = 0x00000100
CLONE_FS = 0x00000200
CLONE_FILES = 0x00000400
CLONE_PARENT = 0x00008000
CLONE_NEWNS = 0x00020000
CLONE_NEWCGROUP = 0x02000000
CLONE_NEWUTS = 0x04000000
CLONE_NEWIPC = 0x08000000
CLONE_NEWUSER = 0x10000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
CLONE_INTO_CGROUP = 1 << 33

MS_RDONLY = 0x1
MS_NOSUID = 0x2
MS_NODEV = 0x4
MS_NOEXEC = 0x8
MS_REMOUNT = 0x20
MS_NOATIME = 0x400
MS_BIND = 0x1000
MS_MOVE = 0x2000
MS_REC = 0x4000
MS_UNBINDABLE = 1 << 17
MS_PRIVATE = 1 << 18
MS_SLAVE = 1 << 19
MS_SHARED = 1 << 20

MNT_FORCE = 1
MNT_DETACH = 2
UMOUNT_NOFOLLOW = 8

KCMP_FILE = 0
KCMP_VM = 1
KCMP_FILES = 2
KCMP_FS = 3
KCMP_SIGHAND = 4
KCMP_IO = 5
KCMP_SYSVSEM = 6

IOPRIO_WHO_PROCESS = 1
KEYCTL_JOIN_SESSION_KEYRING, KEYCTL_LINK = 1, 8
KEY_SPEC_SESSION_KEYRING, KEY_SPEC_USER_KEYRING = -3, -4

PR_SET_PDEATHSIG = 1
PR_SET_DUMPABLE = 4
PR_SET_NAME = 15
PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP = 28, 1 << 2
PR_SET_CHILD_SUBREAPER = 36
PR_SET_NO_NEW_PRIVS = 38

CAP_CHECKPOINT_RESTORE = 40

CLOSE_RANGE_UNSHARE = 2
CLOSE_RANGE_CLOEXEC = 4

SPLICE_F_NONBLOCK = 2

PIDFD_THREAD = os.O_EXCL
AT_FDCWD, AT_SYMLINK_NOFOLLOW, AT_EMPTY_PATH, AT_STATX_FORCE_SYNC, AT_STATX_DONT_SYNC = -100, 0x100, 0x1000, 0x2000, 0x4000
STATX_ATTR_AUTOMOUNT = 0x1000
STATX_TYPE, STATX_INO, STATX_SIZE, STATX_BTIME = 1, 0x100, 0x200, 0x800

NR_clone = 56
NR_capset = 126
NR_pivot_root = 155
NR_keyctl = 250
NR_ioprio_set = 251
NR_ioprio_get = 252
NR_tee = 276
NR_kcmp = 312
NR_statx = 332
NR_sched_setattr = 314
NR_sched_getattr = 315
NR_userfaultfd = 323
NR_io_uring_setup = 425
NR_io_uring_enter = 426
NR_clone3 = 435
NR_close_range = 436
NR_pidfd_getfd = 438
NR_process_madvise = 440


class sched_attr(ctypes.Structure):
    """The struct of sched_getattr(2). For a non-real-time thread, ``sched_runtime`` is its time slice (Linux 6.12)."""

    _fields_ = [
        ("size", ctypes.c_uint32), ("sched_policy", ctypes.c_uint32), ("sched_flags", ctypes.c_uint64), ("sched_nice", ctypes.c_int32),
        ("sched_priority", ctypes.c_uint32), ("sched_runtime", ctypes.c_uint64), ("sched_deadline", ctypes.c_uint64),
        ("sched_period", ctypes.c_uint64),
    ]  # fmt: skip
    sched_policy: int
    sched_runtime: int


class _Iovec(ctypes.Structure):
    _fields_ = [("base", ctypes.c_void_p), ("len", ctypes.c_size_t)]


_libc = ctypes.CDLL(None, use_errno=True)
_libc.mount.argtypes = [ctypes.c_char_p, ctypes.c_char_p, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_char_p]
_libc.umount2.argtypes = [ctypes.c_char_p, ctypes.c_int]
_libc.unshare.argtypes = [ctypes.c_int]
_libc.setns.argtypes = [ctypes.c_int, ctypes.c_int]
_libc.prctl.argtypes = [ctypes.c_int, ctypes.c_ulong, ctypes.c_ulong, ctypes.c_ulong, ctypes.c_ulong]
_libc.connect.argtypes = [ctypes.c_int, ctypes.c_char_p, ctypes.c_uint]
_libc.syscall.argtypes = [ctypes.c_long] + [ctypes.c_long] * 6
_libc.syscall.restype = ctypes.c_long
for _name in ("process_vm_readv", "process_vm_writev"):
    _f = getattr(_libc, _name)
    _f.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_ulong]
    _f.restype = ctypes.c_ssize_t


def oserror(call: str, path: str | os.PathLike[str] | None = None) -> NoReturn:
    """Raise the ``OSError`` that ``errno`` stands for, naming the call and, where there is one, the path."""
    e = ctypes.get_errno()
    raise OSError(e, f"{call}: {os.strerror(e)}", os.fspath(path) if path is not None else None)


def _syscall(name: str, number: int, *args: int) -> int:
    r = _libc.syscall(number, *args, *[0] * (6 - len(args)))
    if r < 0:
        oserror(name)
    return int(r)


def mount(
    source: str | os.PathLike[str], target: str | os.PathLike[str], fstype: str | None = None, flags: int = 0, data: str | None = ""
) -> None:
    """mount(2)."""
    src, dst = os.fsencode(source), os.fsencode(target)
    if _libc.mount(src, dst, fstype.encode() if fstype else None, flags, data.encode() if data else None) < 0:
        oserror("mount", target)


def umount2(target: str | os.PathLike[str], flags: int = 0) -> None:
    """umount2(2)."""
    if _libc.umount2(os.fsencode(target), flags) < 0:
        oserror("umount2", target)


def unshare(flags: int) -> None:
    """unshare(2): the calling thread's; a user or mount namespace needs a process of one thread."""
    if _libc.unshare(flags) < 0:
        oserror("unshare")


def setns(fd: int, nstype: int = 0) -> None:
    """setns(2): by a namespace file or a pidfd; a mount namespace needs a process of one thread (``EINVAL``)."""
    if _libc.setns(fd, nstype) < 0:
        oserror("setns")


def pivot_root(new_root: str | os.PathLike[str], put_old: str | os.PathLike[str]) -> None:
    """pivot_root(2)."""
    new, old = (ctypes.create_string_buffer(os.fsencode(p)) for p in (new_root, put_old))
    if _libc.syscall(NR_pivot_root, ctypes.addressof(new), ctypes.addressof(old), 0, 0, 0, 0) < 0:
        oserror("pivot_root", new_root)


def prctl(option: int, *args: int) -> int:
    """prctl(2) with number arguments."""
    a = [*args, 0, 0, 0, 0][:4]
    r = _libc.prctl(option, *a)
    if r < 0:
        oserror("prctl")
    return int(r)


def pdeathsig(sig: int = signal.SIGKILL) -> None:
    """Request ``sig`` (0: no signal) when the *thread* that forked this process exits. A set-ID exec clears the request."""
    prctl(PR_SET_PDEATHSIG, int(sig))


def signalfd() -> int:
    """Return a close-on-exec signalfd for all signals. Raises ``OSError``."""
    if (fd := int(_libc.signalfd(-1, b"\xff" * 128, os.O_CLOEXEC))) < 0:
        oserror("signalfd")
    return fd


def set_name(name: str) -> None:
    """Set the calling thread's ``comm`` name, truncated to 15 bytes."""
    b = ctypes.create_string_buffer(os.fsencode(name)[:15])
    prctl(PR_SET_NAME, ctypes.addressof(b))


class MainThreadExited(ProcessLookupError):
    """The process runs on without its main thread, and its descriptors cannot be reached before Linux 6.9."""


def pidfd_getfd(pid: int, fd: int) -> int:
    """Return a close-on-exec duplicate of descriptor ``fd`` of process ``pid``, which shares its open file description."""
    try:
        return _getfd(portable.pidfd_open(pid), fd)
    except OSError as e:
        if e.errno not in (errno.ESRCH, errno.EBADF) or (tid := procfs.live_thread(pid)) == pid:
            raise
    try:
        pidfd = portable.pidfd_open(tid, PIDFD_THREAD)
    except OSError as e:
        if e.errno != errno.EINVAL:
            raise
        raise MainThreadExited(errno.ESRCH, f"the main thread of process {pid} has exited") from e
    return _getfd(pidfd, fd)


def _getfd(pidfd: int, fd: int) -> int:
    """Takes ownership of ``pidfd``."""
    try:
        return _syscall("pidfd_getfd", NR_pidfd_getfd, pidfd, fd, 0)
    finally:
        os.close(pidfd)


def process_madvise(pidfd: int, address: int, length: int, advice: int) -> int:
    """Call process_madvise(2) for one range, and return the number of bytes advised."""
    v = _Iovec(address, length)
    return _syscall("process_madvise", NR_process_madvise, pidfd, ctypes.addressof(v), 1, advice, 0)


def io_uring_setup(entries: int, params: bytearray) -> int:
    """Call io_uring_setup(2) and return the ring's descriptor. The kernel fills in ``params``, a struct io_uring_params."""
    return _syscall("io_uring_setup", NR_io_uring_setup, entries, ctypes.addressof(ctypes.c_char.from_buffer(params)))


def io_uring_enter(fd: int, submit: int) -> int:
    """Call io_uring_enter(2) without waiting, and return the number of requests submitted."""
    return _syscall("io_uring_enter", NR_io_uring_enter, fd, submit)


def close_range(first: int, last: int = 0xFFFFFFFF, flags: int = 0) -> None:
    """close_range(2); with ``CLOSE_RANGE_CLOEXEC`` the descriptors are only marked."""
    _syscall("close_range", NR_close_range, first, last, flags)


def _statx(path: str, flags: int, mask: int, directory: int = AT_FDCWD) -> bytes:
    name, b = ctypes.create_string_buffer(os.fsencode(path)), ctypes.create_string_buffer(256)
    _syscall("statx", NR_statx, directory, ctypes.addressof(name), flags, mask, ctypes.addressof(b))
    return b.raw


def is_automount(fd: int) -> bool:
    """Return whether the kernel mounts another file system on the directory ``fd`` when that is used.  autofs does not tell."""
    return bool(struct.unpack_from("=Q", _statx("", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, 0, fd), 8)[0] & STATX_ATTR_AUTOMOUNT)


def type_and_inode(path: str) -> tuple[int, int]:
    """Return a path's ``S_IFMT`` bits and inode from the kernel's cached attributes."""
    mode, inode = struct.unpack_from("=H2xQ", _statx(path, AT_STATX_DONT_SYNC, STATX_TYPE | STATX_INO), 28)
    return mode & 0o170000, inode


def identity(path: str) -> tuple[int, int]:
    """Return a path's device and inode from the kernel's cached attributes, so that an unresponsive file server cannot block the call."""
    inode, major, minor = struct.unpack_from("=Q96xII", _statx(path, AT_STATX_DONT_SYNC, STATX_INO), 32)
    return os.makedev(major, minor), inode


def size(path: str, *, cached: bool) -> int:
    """Return a file's size as the kernel has ``cached`` it, or else as its file server reports it now."""
    return int(struct.unpack_from("=Q", _statx(path, AT_STATX_DONT_SYNC if cached else AT_STATX_FORCE_SYNC, STATX_SIZE), 40)[0])


def birth_time(path: str | bytes) -> int:
    """Return when a file or symbolic link was created, in nanoseconds since 1970; 0 if its file system does not record that."""
    return _birth_time(_statx(os.fsdecode(path), AT_SYMLINK_NOFOLLOW, STATX_BTIME)) or 0


def birth_time_of(fd: int) -> int | None:
    """Return the :func:`birth_time` of an open file, or None if its file system does not record that."""
    return _birth_time(_statx("", AT_EMPTY_PATH, STATX_BTIME, fd))


def _birth_time(result: bytes) -> int | None:
    mask, seconds, nanoseconds = struct.unpack_from("=I76xqI", result)
    return int(seconds * 10**9 + nanoseconds) if mask & STATX_BTIME else None


def kcmp(pid1: int, pid2: int, type: int, idx1: int = 0, idx2: int = 0) -> int:
    """kcmp(2): 0 when both are the same kernel object, else an order (1, 2) or 3 for "different"."""
    return _syscall("kcmp", NR_kcmp, pid1, pid2, type, idx1, idx2)


def timerfd_gettime(fd: int) -> bytes:
    """timerfd_gettime(2): the timer's ``struct itimerspec``."""
    spec = ctypes.create_string_buffer(32)
    if _libc.timerfd_gettime(fd, spec):
        oserror("timerfd_gettime")
    return spec.raw


def timerfd_settime(fd: int, flags: int, value_ns: int, interval_ns: int) -> None:
    """timerfd_settime(2)."""
    if _libc.timerfd_settime(fd, flags, (ctypes.c_long * 4)(*divmod(interval_ns, 10**9), *divmod(value_ns, 10**9)), None):
        oserror("timerfd_settime")


def clone3(*, pid: int = 0, cgroup: int = -1, sibling: bool = False) -> int:
    """Fork a child, and return like fork(2). The caller must have only one thread, because this skips all fork handlers.

    A chosen ``pid`` needs ``CAP_CHECKPOINT_RESTORE``, and fails with ``EEXIST`` if it is in use. ``cgroup`` is the descriptor of the
    cgroup in which the child starts. A ``sibling`` is a child of our parent.
    """
    set_tid, flags = ctypes.c_int(pid), CLONE_PARENT * sibling | CLONE_INTO_CGROUP * (cgroup >= 0)
    chosen = (ctypes.addressof(set_tid), 1) if pid else (0, 0)
    args = (ctypes.c_uint64 * 11)(flags, 0, 0, 0, 0 if sibling else signal.SIGCHLD, 0, 0, 0, *chosen, max(cgroup, 0))
    return _syscall("clone3", NR_clone3, ctypes.addressof(args), ctypes.sizeof(args))


def clone(*, sibling: bool) -> int:
    """Fork like :func:`clone3` where a seccomp filter forbids that call."""
    return _syscall("clone", NR_clone, CLONE_PARENT * sibling | signal.SIGCHLD)


def is_capable(capability: int) -> bool:
    """Return whether this process has ``capability`` in its effective set."""
    return bool(procfs.status(os.getpid()).cap_effective >> capability & 1)


def drop_capabilities() -> None:
    """Drop all capabilities of the calling thread permanently."""
    head, none = ctypes.create_string_buffer(struct.pack("=Ii", 0x20080522, 0)), ctypes.create_string_buffer(24)
    _syscall("capset", NR_capset, ctypes.addressof(head), ctypes.addressof(none))


def new_session_keyring(user: int) -> None:
    """Replace the inherited session keyring with a new one that links the keyring of ``user``, as a login does. Needs root.

    Does nothing on a kernel or in a container without keyrings.
    """
    try:
        _syscall("keyctl", NR_keyctl, KEYCTL_JOIN_SESSION_KEYRING)
    except OSError as e:
        if e.errno in (errno.ENOSYS, errno.EPERM, errno.EOPNOTSUPP):
            return
        raise
    os.setresuid(user, 0, 0)  # "the user's keyring" is that of the real one
    try:
        _syscall("keyctl", NR_keyctl, KEYCTL_LINK, KEY_SPEC_USER_KEYRING, KEY_SPEC_SESSION_KEYRING)
    finally:
        os.setresuid(0, 0, 0)


def ioprio_get(tid: int) -> int:
    """Return a thread's I/O priority, with class and level encoded as by ioprio_get(2)."""
    return _syscall("ioprio_get", NR_ioprio_get, IOPRIO_WHO_PROCESS, tid)


def ioprio_set(tid: int, priority: int) -> None:
    """ioprio_set(2) for one thread."""
    _syscall("ioprio_set", NR_ioprio_set, IOPRIO_WHO_PROCESS, tid, priority)


def sched_getattr(tid: int) -> sched_attr:
    """sched_getattr(2)."""
    a = sched_attr()
    _syscall("sched_getattr", NR_sched_getattr, tid, ctypes.addressof(a), ctypes.sizeof(a))
    return a


def sched_setattr(tid: int, attributes: sched_attr) -> None:
    """sched_setattr(2)."""
    _syscall("sched_setattr", NR_sched_setattr, tid, ctypes.addressof(attributes))


def userfaultfd(flags: int) -> int:
    """Create a userfaultfd. Fails with EPERM unless CAP_SYS_PTRACE or the sysctl allows handling kernel faults."""
    return _syscall("userfaultfd", NR_userfaultfd, flags)


def tee(fd_in: int, fd_out: int, n: int, flags: int = 0) -> int:
    """Duplicate up to ``n`` bytes of the pipe ``fd_in`` into the pipe ``fd_out``, consuming none; returns how many, 0 at the end of file.

    Raises ``BlockingIOError`` with SPLICE_F_NONBLOCK when there is nothing now, or no room.
    """
    return _syscall("tee", NR_tee, fd_in, fd_out, n, flags)


def disconnect(fd: int) -> None:
    """Dissolve a socket's association with its peer, by connect(2) to AF_UNSPEC."""
    if _libc.connect(fd, bytes(16), 16) < 0:
        oserror("connect")


def process_vm_readv(pid: int, addr: int, n: int) -> bytes:
    """Read ``n`` bytes of another process's memory. Raises ``OSError`` (``EFAULT``) unless all of them could be read."""
    b = ctypes.create_string_buffer(n)
    _vm("process_vm_readv", pid, addr, b, n)
    return b.raw


def process_vm_writev(pid: int, addr: int, data: bytes) -> None:
    """Write ``data`` into another process's writable memory; raises ``OSError`` unless all of it was written."""
    _vm("process_vm_writev", pid, addr, ctypes.create_string_buffer(data, len(data)), len(data))


def _vm(name: str, pid: int, addr: int, buf: ctypes.Array[ctypes.c_char], n: int) -> None:
    local, remote = _Iovec(ctypes.addressof(buf), n), _Iovec(addr, n)
    k = getattr(_libc, name)(pid, ctypes.addressof(local), 1, ctypes.addressof(remote), 1, 0)
    if k < 0:
        oserror(name)
    if k != n:  # the kernel stops at the first page that it cannot touch
        raise OSError(14, f"{name}: {k} of {n} bytes at {addr:#x} in process {pid}")
