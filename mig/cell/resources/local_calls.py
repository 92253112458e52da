"""Count the guest's system calls on home's files that the host's kernel executes without telling home: flock(2) on a directory, and
lseek(2).
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from pathlib import Path

from mig.kernel import tracepoints
from mig.kernel.tracepoints import Counter

log = logging.getLogger(__name__)


def count_directory_locks(device: int) -> Counter | None:
    """Count the locks that this kernel grants on the mount ``device``. Those of regular files are home's and never get there."""
    return _count("filelock/flock_lock_inode", f"s_dev == {tracepoints.kernel_device(device)} && ret == 0")


def count_absolute_seeks(cgroup: Path, fds: Collection[int]) -> Counter | None:
    """Count the calls of lseek(2) with SEEK_SET on the descriptor numbers ``fds``. This slows down every system call on the host."""
    return _count("syscalls/sys_enter_lseek", f"whence == 0 && ({' || '.join(f'fd == {fd}' for fd in fds)})", str(cgroup))


def _count(event: str, condition: str, cgroup: str = "") -> Counter | None:
    try:
        return Counter(event, condition, cgroup=cgroup)
    except OSError as e:
        log.warning("the tracepoint %s cannot be used: %s", event, e)
        return None
