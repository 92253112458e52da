"""The entries of an epoll descriptor: whether they have fired, and whether their files are open in a process tree."""

from __future__ import annotations

import ctypes
import errno
import os
import re
import select
from collections import Counter
from collections.abc import Collection

from mig.kernel import libc, procfs

KCMP_EPOLL_TFD = 7
EVENTPOLL = "anon_inode:[eventpoll]"
_TARGET = re.compile(rb"^tfd: *(\d+)", re.M)


class _Slot(ctypes.Structure):
    _fields_ = [("epoll", ctypes.c_uint32), ("target", ctypes.c_uint32), ("nth", ctypes.c_uint32)]


def has_fired(events: int) -> bool:
    """Return whether an entry with these ``events`` is a one-shot entry that has fired. Any other includes ``EPOLLERR``."""
    return events & (select.EPOLLONESHOT | select.EPOLLERR) == select.EPOLLONESHOT


def is_leftover(pid: int, fd: int, tree: Collection[int]) -> bool:
    """Return whether the epoll descriptor ``fd`` of ``pid`` watches only files that are not open in ``tree``, which includes ``pid``.

    Such a descriptor was leaked by an editor or terminal that started the program, and is of no use to it.
    """
    try:
        targets = _TARGET.findall(procfs.read(f"/proc/{pid}/fdinfo/{fd}"))
    except (FileNotFoundError, ProcessLookupError):
        return False  # closed meanwhile
    seen = Counter[int]()
    for target in map(int, targets):
        if _is_open(pid, _Slot(fd, target, seen[target]), tree):
            return False
        seen[target] += 1
    return bool(targets)


def _is_open(pid: int, slot: _Slot, tree: Collection[int]) -> bool:
    if _same(pid, slot.target, pid, slot):  # nearly always
        return True
    for p in tree:
        try:
            fds = os.listdir(f"/proc/{p}/fd")
        except (FileNotFoundError, ProcessLookupError):
            continue
        if any(_same(p, int(fd), pid, slot) for fd in fds):
            return True
    return False


def _same(p: int, fd: int, pid: int, slot: _Slot) -> bool:
    try:
        return libc.kcmp(p, pid, KCMP_EPOLL_TFD, fd, ctypes.addressof(slot)) == 0
    except (FileNotFoundError, ProcessLookupError):
        return False  # the watch has been taken away, or the process has ended
    except OSError as e:
        if e.errno != errno.EBADF:
            raise
        return False
