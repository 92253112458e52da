"""Programs that get privileges at their exec. A cell's mount has ``nosuid``, so they run there without them, and may not say so."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable

from mig.homefs.special.programs import is_binary
from mig.kernel import procfs

_SET_GID = stat.S_ISGID | stat.S_IXGRP


def check(fd: int, uid: int, warn: Callable[[str], None]) -> bool:
    """Warn and return True if the program ``fd`` would give user ``uid`` another ID or capabilities at home."""
    st = os.fstat(fd)
    has_privileges = (st.st_mode & stat.S_ISUID and st.st_uid != uid) or st.st_mode & _SET_GID == _SET_GID or (uid and _has_caps(fd))
    if not has_privileges or not is_binary(fd) or os.fstatvfs(fd).f_flag & os.ST_NOSUID:
        return False
    what = f"it has run {procfs.readlink(f'/proc/self/fd/{fd}')} without the privileges that this program has at home"
    warn(f"{what}; if it needs them, run it at home and without checkpoints (mosrun -h)")
    return True


def _has_caps(fd: int) -> bool:
    try:
        return bool(os.getxattr(fd, "security.capability"))
    except OSError:  # it has none, or the file system has no attributes
        return False
