"""Find obstacles to a job's checkpoints on this node before the job starts."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from mig.checkpoints import disk
from mig.errors import MoveFailed
from mig.homefs.undo.writer.durable import REMOTE
from mig.kernel import mounts
from mig.migration import workdir


def of(pid: int, *, is_replicated: bool) -> list[str]:
    """Return a warning for each obstacle to checkpoints of the process ``pid``.  Blocks.

    ``is_replicated``: whether its undo log is copied to a shared directory, from which it recovers after a power failure.
    """
    out = []
    place = next(d for d in (disk.DIRECTORY, *disk.DIRECTORY.parents) if d.exists())
    if not os.access(place, os.W_OK):
        out.append(f"{place} cannot be written: no checkpoint is taken until it can")
    try:
        workdir.room_on_disk(place, 0)
    except MoveFailed:
        out.append(f"the disk of {place} is full: no checkpoint is taken until there is room")
    with contextlib.suppress(OSError):  # it has ended
        directory = Path(os.readlink(f"/proc/{pid}/cwd"))
        above = sorted((m for m in mounts.mounted() if directory.is_relative_to(m.where)), key=lambda m: len(m.where))
        if above and not is_replicated and (kind := above[-1].kind).partition(".")[0] in REMOTE:
            out.append(f"{directory} is on {kind}: if the job writes there, it waits for mosctl recover --force after a power failure")
    return out
