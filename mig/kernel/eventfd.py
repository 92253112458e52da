"""Whether an eventfd is a semaphore (EFD_SEMAPHORE), on kernels before 6.5, whose fdinfo does not say."""

from __future__ import annotations

import os

from mig.kernel import libc, procfs

_TARGET = "anon_inode:[eventfd]"


def first_semaphore(targets: procfs.Targets) -> tuple[int, int] | None:
    """Return the PID and descriptor of an EFD_SEMAPHORE eventfd in ``targets``, or None.

    The processes must be frozen. Their counters are preserved.
    """
    return next(((pid, fd) for pid, its in targets.items() for fd, to in its.items() if to == _TARGET and _is_semaphore(pid, fd)), None)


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
