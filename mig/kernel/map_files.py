"""The access mode of a mapping's open file, which only the mode of its link in /proc/PID/map_files shows.

The kernel caches such a link by its address range, and keeps the old mode when the process maps another open file there.  A new instance
of procfs has no cached links.  CRIU's shim uses one too.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator

from mig.kernel import mounts


@contextlib.contextmanager
def uncached_proc() -> Iterator[int]:
    """Yield the root directory of a new procfs.  This takes about 0.1 ms, and needs root."""
    fd = mounts.open_in("proc", ".", os.O_PATH)
    try:
        yield fd
    finally:
        os.close(fd)


def mode(link: str, proc: int | None = None) -> int:
    """Return ``S_IRUSR`` and ``S_IWUSR`` of a ``link`` below /proc.  ``proc`` is an :func:`uncached_proc`.  Raises ``OSError``."""
    with uncached_proc() if proc is None else contextlib.nullcontext(proc) as root:
        return os.lstat(link.removeprefix("/proc/"), dir_fd=root).st_mode & (stat.S_IRUSR | stat.S_IWUSR)
