"""Roll home's files back to a checkpoint of a guest that no longer runs."""

from __future__ import annotations

import time

from mig.checkpoints.disk import CheckpointDir
from mig.homefs.undo.rollback import progress
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.doubts import Copies, Doubt
from mig.homefs.undo.rollback.restore import Result, undo
from mig.homefs.undo.rollback.rights import User
from mig.kernel import pidfd, procfs


def user_of(kept: CheckpointDir) -> User:
    """Return the credentials of the job's user."""
    about = kept.about()
    return User(about.uid, about.gid, tuple(about.groups))


def put_back(kept: CheckpointDir, number: int, *, trust: bool = False, emptied: bool = True) -> Result:
    """Roll home's files back to the checkpoint ``number``, repairing the undo log first after a power failure.

    ``trust``: proceed even if the power failure has left the log incomplete, or a doubtful file cannot be copied.  ``emptied``: files
    that a boot removed from /tmp are no conflict.
    """
    booted = emptied and kept.about().boot != pidfd.boot_id()
    doubts: list[Doubt] = []
    copies = Copies(kept.about().pid, user_of(kept))
    if kept.lost_power():
        started = time.time_ns() - int(procfs.age_s(1) * 1e9)
        reasons = repair(str(kept.undo), number, started, booted=booted, user=user_of(kept), doubts=doubts)
        if (reasons := reasons + copies.make(doubts)) and not trust:
            copies.discard()
            return Result(reasons)
    root = kept.about().root or "/"
    result = undo(str(kept.undo), number, user=user_of(kept), root=root, lasting=True, booted=booted, trust=trust and kept.lost_power())
    if not result.conflicts:
        result.doubts += copies.warnings(doubts)
    elif progress.begun(str(kept.undo)) is None:
        copies.discard()
    return result
