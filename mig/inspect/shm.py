"""Whether a tree may depend on names in home's /dev/shm, which the cells of version 0.1 do not have."""

from __future__ import annotations

import contextlib
import os

from mig.kernel import procfs
from mig.paths import SHM


def name_in_use(pid: int, uid: int, since: float) -> str:
    """Return a /dev/shm path that the tree under ``pid`` has open or mapped, or that ``uid`` has changed after ``since``, or "".
    Blocking.
    """
    pids = procfs.tree(pid)
    held = [name for its in procfs.targets(pids).values() for name in its.values()] + [m.path for p in pids for m in procfs.shared_maps(p)]
    if name := next((name for name in held if name.startswith(SHM) and not name.endswith(" (deleted)")), ""):
        return name
    with contextlib.suppress(FileNotFoundError), os.scandir(f"/proc/{pid}/root{SHM}") as entries:
        for e in entries:
            with contextlib.suppress(FileNotFoundError):
                if (st := e.stat(follow_symlinks=False)).st_uid == uid and st.st_ctime >= since:
                    return SHM + e.name
    return ""
