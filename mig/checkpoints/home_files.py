"""Home's files, as they were at a checkpoint of a guest that is gone."""

from __future__ import annotations

import time

from mig.checkpoints.disk import Kept
from mig.homefs.undo.rollback.crash_repair import mend
from mig.homefs.undo.rollback.restore import Result, undo
from mig.homefs.undo.rollback.rights import User
from mig.kernel import pidfd, procfs


def user_of(kept: Kept) -> User:
    """Whose job it is."""
    about = kept.about()
    return User(about.uid, about.gid, tuple(about.groups))


def put_back(kept: Kept, number: int, *, trust: bool = False, emptied: bool = True) -> Result:
    """``trust``: also where home has lost its power and what it noted may be incomplete.  ``emptied``: what a boot has removed from
    /tmp is no conflict."""
    booted = emptied and kept.about().boot != pidfd.boot_id()
    if kept.lost_power():
        started = time.time_ns() - int(procfs.age_s(1) * 1e9)
        if (reasons := mend(str(kept.undo), number, started, booted=booted, user=user_of(kept))) and not trust:
            return Result(reasons)
    root = kept.about().root or "/"
    return undo(str(kept.undo), number, user=user_of(kept), root=root, lasting=True, booted=booted, trust=trust and kept.lost_power())
