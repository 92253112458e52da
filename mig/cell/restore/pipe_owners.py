"""Give a restored guest the ownership of its pipes.

The keeper and CRIU create pipes as root. Reopening one by path (``> /dev/stderr``, ``/dev/fd/63``, ``/proc/self/fd/0``) is checked
against the pipe's owner and mode, and at home the owner is the guest's user.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable

from mig.kernel import procfs


def chown_pipes(pids: Iterable[int], but: Collection[int]) -> None:
    """Chown each pipe of ``pids`` to the user of the first process that holds it, except for the inodes in ``but``."""
    seen = {f"pipe:[{ino}]" for ino in but}
    for pid, its in procfs.targets(pids).items():
        for fd, target in its.items():
            if target.startswith("pipe:[") and target not in seen:
                seen.add(target)
                status = procfs.status(pid)
                os.chown(f"/proc/{pid}/fd/{fd}", status.uids[3], status.gids[3])
