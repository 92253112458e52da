"""The rings of io_uring that a process has, as /proc tells of them; :mod:`mig.criu.io_uring` takes them along."""

from __future__ import annotations

import collections
import contextlib
import os
import time

from mig.kernel import procfs

RING = "anon_inode:[io_uring]"
"""Where its descriptor leads, and the name of its mappings."""
SQES = 0x10000000
"""The place in the file of the requests themselves; the ring begins at 0."""
MOST = 1 << 24
"""Requests that a ring may have had: as many are made again, 20 million a second."""
COUNTERS = ("SqHead", "SqTail", "CachedSqHead", "CqHead", "CqTail", "CachedCqTail")
_PLAIN = {"SqThread": "-1", "UserFiles": "0", "UserBufs": "0"}
_LOOKS, _SOON = 50, 0.002
"""So often, and after so many seconds, it is looked again at a process that may just be making or closing one."""
_WORKERS = "iou-"
"""How the kernel calls threads that it adds to a process for its requests."""


def goes_along(pid: int, d: procfs.Descriptor) -> bool:
    """Whether nothing belongs to this ring of a running process that could not be made again."""
    its, d = d.ino, _told(pid, d)
    if d.ino != its or not _is_plain(d):
        return all(other.ino != its for other in held(pid))  # it was closed meanwhile
    for _ in range(_LOOKS):
        if _places(pid, d.ino) == [0, SQES]:
            return _is_free(pid, d.fd)
        if all(other.ino != d.ino for other in held(pid)):
            return True  # it was closed meanwhile
        time.sleep(_SOON)
    return False


def _is_plain(d: procfs.Descriptor) -> bool:
    """Whether nothing is registered with it, and the kernel tells how far it is."""
    return all(d.extra.get(key) == [value] for key, value in _PLAIN.items()) and all(key in d.extra for key in COUNTERS)


def _is_free(pid: int, fd: int) -> bool:
    """Whether no epoll watches it, and its process may take all addresses for a moment, as making it again needs."""
    watched = (line.split()[0] for other in procfs.descriptors(pid).values() for line in other.extra.get("tfd", ()))
    return str(fd) not in watched and procfs.may_have_all_addresses(pid)


def is_left_over(pid: int, ino: int) -> bool:
    """Whether a running process has this ring mapped, and no descriptor of it any more."""
    for _ in range(_LOOKS):
        if not _places(pid, ino) or any(d.ino == ino for d in held(pid)):
            return False
        time.sleep(_SOON)
    return True


def _told(pid: int, d: procfs.Descriptor) -> procfs.Descriptor:
    """With all that the kernel tells of it, which is little while somebody uses it."""
    for _ in range(_LOOKS):
        if "SqMask" in d.extra or d.target != RING:
            break
        time.sleep(_SOON)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            d = procfs.descriptor(pid, d.fd)
    return d


def _places(pid: int, ino: int) -> list[int]:
    return sorted(m.offset for m in procfs.maps(pid) if m.path == RING and m.ino == ino)


def held(pid: int) -> list[procfs.Descriptor]:
    """The descriptors of rings that a process has."""
    found = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it closes one just now, or has ended
                if os.readlink(entry.path) == RING:
                    found.append(_told(pid, procfs.descriptor(pid, int(entry.name))))
    return found


def busy(rings: dict[int, list[procfs.Descriptor]]) -> int:
    """The first of these processes whose rings could not be made again as they are now; 0 for none.  They stand still.

    A request may be under way, or its result not taken; and what :func:`goes_along` found may have changed since.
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
