"""The eventfds that CRIU would restore wrongly: large counters, and semaphores, which fdinfo does not show before Linux 6.5."""

from __future__ import annotations

import os
from collections.abc import Callable

from mig.kernel import libc, procfs

_TARGET = "anon_inode:[eventfd]"


def first_semaphore(targets: procfs.Targets) -> tuple[int, int] | None:
    """Return the PID and descriptor of an EFD_SEMAPHORE eventfd in ``targets``, or None.

    The processes must be frozen. Their counters are preserved.
    """
    return _first(targets, _is_semaphore)


def first_large(targets: procfs.Targets) -> tuple[int, int] | None:
    """Return the PID and descriptor of an eventfd whose count does not fit the 32 bits with which CRIU recreates it, or None."""
    return _first(targets, lambda pid, fd: int(procfs.descriptor(pid, fd).extra["eventfd-count"][0], 16) >> 32 > 0)


def _first(targets: procfs.Targets, test: Callable[[int, int], bool]) -> tuple[int, int] | None:
    return next(((pid, fd) for pid, its in targets.items() for fd, to in its.items() if to == _TARGET and test(pid, fd)), None)


def _is_semaphore(pid: int, fd: int) -> bool:
    info = procfs.descriptor(pid, fd).extra
    if "eventfd-semaphore" in info:
        return info["eventfd-semaphore"] == ["1"]
    # A read takes 1 from a semaphore and everything from an ordinary counter, which differs from 2 on.
    count = int(info["eventfd-count"][0], 16)
    added = 2 if count < 2 else 0
    ours = libc.pidfd_getfd(pid, fd)
    try:
        if added:
            os.eventfd_write(ours, added)
        taken = os.eventfd_read(ours)
        if taken > added:
            os.eventfd_write(ours, taken - added)
        elif taken < added:
            os.eventfd_read(ours)
        return taken == 1
    finally:
        os.close(ours)
