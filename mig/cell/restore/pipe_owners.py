"""Whom the pipes of a restored guest belong to.

The keeper and CRIU make them as root.  A program that opens one anew by its name (``> /dev/stderr``, ``/dev/fd/63``, ``/proc/self/fd/0``)
is let in by the owner and mode of the pipe, which at home are those of whoever made it: the guest's user.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable

from mig.kernel import procfs


def give_pipes(pids: Iterable[int], but: Collection[int]) -> None:
    """Every pipe that one of the processes ``pids`` holds belongs to the first of them that does; ``but`` are inodes to leave alone."""
    seen = {f"pipe:[{ino}]" for ino in but}
    for pid, its in procfs.targets(pids).items():
        for fd, target in its.items():
            if target.startswith("pipe:[") and target not in seen:
                seen.add(target)
                status = procfs.status(pid)
                os.chown(f"/proc/{pid}/fd/{fd}", status.uids[3], status.gids[3])
