"""The POSIX record locks that CRIU omits.

It saves the locks of an open file only for the first process that has it. A child's lock through an inherited descriptor would be lost.
"""

from __future__ import annotations

from collections.abc import Collection

from mig.criu import images
from mig.criu.images import FL_POSIX, Lock
from mig.kernel import filelocks, libc, procfs


def read(pids: Collection[int]) -> list[Lock]:
    """Return all POSIX locks of a frozen tree, each with the descriptor through which it was taken; none for a single process."""
    found: dict[object, Lock] = {}
    for pid in pids if len(pids) > 1 else ():
        for fd, locks in filelocks.locked(pid):
            if "POSIX" in locks:
                inner, file = procfs.inner(pid), libc.identity(f"/proc/{pid}/fd/{fd}")
                for kind, start, end in locks["POSIX"]:  # a duplicate lists them again
                    found.setdefault((pid, file, start), Lock(FL_POSIX, kind, inner, fd, start, filelocks.length(start, end)))
    return list(found.values())


def save(img: str, locks: Collection[Lock]) -> None:
    """Replace the POSIX locks in the images ``img`` with a result of :func:`read`."""
    if locks:
        images.write_locks(img, [*(lock for lock in images.locks(img) if lock.flag != FL_POSIX), *locks])
