"""System V objects and POSIX message queues of the calling thread's IPC namespace."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections.abc import Iterator

from mig.kernel import libc, procfs
from mig.kernel.fullio import write_all

KINDS = {"shm": "shared memory", "sem": "semaphores", "msg": "message queue"}
MOST = 4096
"""Maximum number of objects of each kind that :func:`objects` and :func:`queues` list."""
ANY_ID = -1
"""The number by which :func:`reserve` leaves the ID to the kernel."""
_IDS = {"shm": "shmid", "sem": "semid", "msg": "msqid"}
_CREATE = 0o3000  # IPC_CREAT | IPC_EXCL
_RMID, _GETPID = 0, 11
_NR_MQ_OPEN, _NR_MQ_UNLINK = 240, 241
_NR_FSOPEN, _NR_FSCONFIG, _NR_FSMOUNT, _FSCONFIG_CMD_CREATE, _CLOEXEC = 430, 431, 432, 6, 1
_libc = ctypes.CDLL(None, use_errno=True)


def rows(kind: str) -> Iterator[dict[str, int]]:
    """Yield the rows of /proc/sysvipc/``kind``, with each object's ID as ``id``. Empty if the kernel has no System V IPC."""
    with contextlib.suppress(FileNotFoundError):
        head, *lines = procfs.read(f"/proc/sysvipc/{kind}").decode().splitlines()
        names = head.replace(_IDS[kind], "id").split()
        for line in lines:
            yield dict(zip(names, map(int, line.split()), strict=True))


def objects() -> list[tuple[str, int, int]]:
    """Return the kind, key and ID of each System V object."""
    return [(kind, row["key"], row["id"]) for kind in KINDS for row in list(rows(kind))[:MOST]]


def key_on(key: int, device: int) -> int:
    """Return what ftok(3) gives instead of ``key`` if the file has this device number."""
    return key & ~0xFF0000 | (device & 0xFF) << 16


def is_placeholder(row: dict[str, int]) -> bool:
    """Return whether the object in this row looks like one that :func:`reserve` created: owned by root, with mode 0."""
    return not row["perms"] and not row["cuid"]


def last_pid(number: int, semaphore: int) -> int:
    """Return the PID that last changed a semaphore: 0 if none has, -1 if the set no longer exists."""
    return int(_libc.semctl(number, semaphore, _GETPID))


def queues() -> list[str]:
    """Return the names of the POSIX message queues, if /dev/mqueue is mounted."""
    with contextlib.suppress(OSError):
        return sorted(os.listdir("/dev/mqueue"))[:MOST]
    return []


@contextlib.contextmanager
def namespace_of(pid: int) -> Iterator[None]:
    """Switch the calling thread to the IPC namespace of ``pid`` for the duration of the block."""
    with contextlib.ExitStack() as held:
        ours, theirs = (held.enter_context(open(f"/proc/{p}/ns/ipc", "rb", buffering=0)).fileno() for p in ("thread-self", pid))
        libc.setns(theirs, libc.CLONE_NEWIPC)
        held.callback(libc.setns, ours, libc.CLONE_NEWIPC)
        yield


def open_settings(empty: str) -> int:
    """Open /proc/sys/kernel through a new procfs, which is mounted briefly on the directory ``empty``.

    In a container /proc/sys is read-only, even for the settings of another IPC namespace.
    """
    libc.mount("proc", empty, "proc")
    try:
        return os.open(f"{empty}/sys/kernel", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    finally:
        libc.umount2(empty, libc.MNT_DETACH)


def reserve(kind: str, key: int, number: int, settings: int) -> int:
    """Create a root-only placeholder object, with ID ``number`` if that is free, and return its ID. Raises ``OSError``.

    ``settings`` comes from :func:`open_settings`.
    """
    if key and _get(kind, key, 0, 0) >= 0:  # first: the next number cannot be unset, and the guest's next object would get it
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
    if number != ANY_ID:
        _set_next(kind, number, settings)
    if (made := _get(kind, key, 1, _CREATE)) < 0:
        libc.oserror(f"{kind}get")
    return made


def _get(kind: str, key: int, size: int, flags: int) -> int:
    return int(_libc.msgget(key, flags) if kind == "msg" else getattr(_libc, f"{kind}get")(key, ctypes.c_size_t(size), flags))


def _set_next(kind: str, number: int, settings: int) -> None:
    fd = os.open(f"{kind}_next_id", os.O_WRONLY | os.O_CLOEXEC, dir_fd=settings)
    try:
        write_all(fd, b"%d" % number)
    finally:
        os.close(fd)


def remove(kind: str, number: int) -> None:
    """Remove an object, if it is still there."""
    _libc.semctl(number, 0, _RMID) if kind == "sem" else getattr(_libc, f"{kind}ctl")(number, _RMID, None)


def reserve_queue(name: str) -> None:
    """Create a POSIX message queue that only root may use.  Raises ``OSError``."""
    smallest = (ctypes.c_long * 8)(0, 1, 1)  # struct mq_attr: flags, messages, bytes of each
    flags = os.O_RDONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    fd = int(_libc.syscall(ctypes.c_long(_NR_MQ_OPEN), os.fsencode(name), ctypes.c_long(flags), ctypes.c_long(0), smallest))
    if fd < 0:
        libc.oserror("mq_open")
    os.close(fd)


def remove_queue(name: str) -> None:
    """Remove a POSIX message queue if it exists."""
    _libc.syscall(ctypes.c_long(_NR_MQ_UNLINK), os.fsencode(name))


def open_queues() -> int:
    """Open the directory of this namespace's POSIX message queues, without attaching their file system anywhere."""
    long = ctypes.c_long
    with contextlib.ExitStack() as opened:
        context = _checked("fsopen", _libc.syscall(long(_NR_FSOPEN), b"mqueue", long(_CLOEXEC)))
        opened.callback(os.close, context)
        _checked("fsconfig", _libc.syscall(long(_NR_FSCONFIG), long(context), long(_FSCONFIG_CMD_CREATE), None, None, long(0)))
        mount = _checked("fsmount", _libc.syscall(long(_NR_FSMOUNT), long(context), long(_CLOEXEC), long(0)))
        opened.callback(os.close, mount)
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=mount)


def _checked(call: str, result: int) -> int:
    if result < 0:
        libc.oserror(call)
    return result
