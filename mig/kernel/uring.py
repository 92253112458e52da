"""Inspect a process's io_uring instances through /proc. :mod:`mig.criu.io_uring` moves them."""

from __future__ import annotations

import collections
import contextlib
import os
import time

from mig.kernel import procfs

RING = "anon_inode:[io_uring]"
"""The link target of an io_uring descriptor, and the path of its mappings."""
SQES = 0x10000000
"""The mmap offset of the submission queue entries. The ring itself is at offset 0."""
MOST = 1 << 24
"""Maximum number of past requests in a movable ring. The restore replays as many no-ops, at 20 million per second."""
COUNTERS = ("SqHead", "SqTail", "CachedSqHead", "CqHead", "CqTail", "CachedCqTail")
_PLAIN = {"SqThread": "-1", "UserFiles": "0", "UserBufs": "0"}
_MAX_POLLS, _POLL_S = 50, 0.002
"""The number of polls, and the seconds between them, for a ring that the process may be creating or closing."""
_WORKERS = "iou-"
"""The name prefix of the io_uring worker threads that the kernel adds to a process."""


def is_movable(pid: int, d: procfs.Descriptor) -> bool:
    """Return whether this ring of a running process could be recreated on another node."""
    its, d = d.ino, _full_fdinfo(pid, d)
    if d.ino != its or not _is_plain(d):
        return all(other.ino != its for other in held(pid))  # it was closed meanwhile
    for _ in range(_MAX_POLLS):
        if _places(pid, d.ino) == [0, SQES]:
            return _is_free(pid, d.fd)
        if all(other.ino != d.ino for other in held(pid)):
            return True  # it was closed meanwhile
        time.sleep(_POLL_S)
    return False


def _is_plain(d: procfs.Descriptor) -> bool:
    """Return whether the ring has no registered files, buffers or SQPOLL thread, and its fdinfo shows all counters."""
    return all(d.extra.get(key) == [value] for key, value in _PLAIN.items()) and all(key in d.extra for key in COUNTERS)


def _is_free(pid: int, fd: int) -> bool:
    """Return whether no epoll watches the ring, and the process has no address space limit that would prevent recreating it."""
    watched = (line.split()[0] for other in procfs.descriptors(pid).values() for line in other.extra.get("tfd", ()))
    return str(fd) not in watched and procfs.may_have_all_addresses(pid)


def is_left_over(pid: int, ino: int) -> bool:
    """Whether a running process has this ring mapped, and no descriptor of it any more."""
    for _ in range(_MAX_POLLS):
        if not _places(pid, ino) or any(d.ino == ino for d in held(pid)):
            return False
        time.sleep(_POLL_S)
    return True


def _full_fdinfo(pid: int, d: procfs.Descriptor) -> procfs.Descriptor:
    """Reread a ring's fdinfo until it is complete. The kernel omits most fields while the ring is in use."""
    for _ in range(_MAX_POLLS):
        if "SqMask" in d.extra or d.target != RING:
            break
        time.sleep(_POLL_S)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            d = procfs.descriptor(pid, d.fd)
    return d


def _places(pid: int, ino: int) -> list[int]:
    return sorted(m.offset for m in procfs.maps(pid) if m.path == RING and m.ino == ino)


def held(pid: int) -> list[procfs.Descriptor]:
    """Return the process's io_uring descriptors."""
    found = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it closes one just now, or has ended
                if os.readlink(entry.path) == RING:
                    found.append(_full_fdinfo(pid, procfs.descriptor(pid, int(entry.name))))
    return found


def busy(rings: dict[int, list[procfs.Descriptor]]) -> int:
    """Return the PID of the first frozen process whose rings cannot be recreated in their current state, or 0 if there is none.

    A request may be in flight or its completion unread, and what :func:`is_movable` checked may have changed.
    """
    holders = collections.Counter(d.ino for its in rings.values() for d in its)
    for pid, its in rings.items():
        if any(holders[d.ino] > 1 or not _is_plain(d) or _places(pid, d.ino) != [0, SQES] or not _is_free(pid, d.fd) for d in its):
            return pid
        if any(len({d.extra[key][0] for key in COUNTERS}) > 1 or int(d.extra["SqHead"][0]) > MOST for d in its):
            return pid
        if any(procfs.comm(tid).startswith(_WORKERS) for tid in procfs.threads(pid)):
            return pid
    return 0
