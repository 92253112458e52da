"""A user's own FUSE mounts, as of sshfs or gocryptfs.  Without ``allow_other`` they admit no process that has root's IDs, like the server.

The guest would take their files for missing, so it gets a warning.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from mig.kernel import openers, procfs
from mig.sandbox import mount_table


def is_private(directory: int, name: bytes, uid: int) -> bool:
    """Return whether ``name`` is the mount point of a FUSE file system that admits only the processes of user ``uid``.

    A sandbox's mounts are not in our table, so there any FUSE mount counts.
    """
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        opened.callback(os.close, fd := os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory))
        if openers.filesystem(fd) != openers.FUSE:
            return False
        number = procfs.descriptor(os.getpid(), fd).mnt_id  # statx(2) is denied
        table = mount_table.parse(Path("/proc/self/mountinfo").read_bytes())
        return all(f"user_id={uid}" in m.options and "allow_other" not in m.options for m in table if m.id == number)
    return False


def warning(path: str) -> str:
    """Return the warning for a guest that has looked up such a mount point."""
    what = f"it could not reach its user's FUSE mount {path} from its host, and may have taken the files there for missing"
    return f"{what}; mount that with -o allow_other, or run it at home (mosrun -h)"
