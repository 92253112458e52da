"""Choosing the device number of a new file system that has no block device.

The kernel gives each such superblock the lowest free minor number of major 0 (fs/super.c, get_anon_bdev).  So a mount gets a given free
number if all lower ones are taken at that moment, here by empty superblocks that are never mounted anywhere.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from mig.kernel import mounts


@contextlib.contextmanager
def next_is(minor: int) -> Iterator[int]:
    """Make ``minor``, or the next free number above it, the lowest free anonymous device number within the block, and yield that number.

    Concurrent mounts and unmounts interfere, so the caller must check what it got. Needs ``minor`` descriptors. Raises ``OSError``.
    """
    fillers: list[int] = []
    try:
        while len(fillers) < minor:
            fillers.append(mounts.superblock("ramfs"))
        last = _minor(fillers[-1])
        at = max(0, len(fillers) - 1 - (last - minor))  # their numbers ascend, so no earlier one has it
        while at < len(fillers) - 1 and (found := _minor(fillers[at])) < minor:
            at += 1
        os.close(fillers.pop(at := min(at, len(fillers) - 1)))
        yield found if at < len(fillers) else last
    finally:
        for fd in reversed(fillers):
            os.close(fd)


def _minor(superblock: int) -> int:
    """Return the minor device number of a superblock from :func:`mounts.superblock`. This works only once for each."""
    fd = mounts.root_of(superblock)
    try:
        return os.minor(os.fstat(fd).st_dev)
    finally:
        os.close(fd)
