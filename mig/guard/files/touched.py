"""Tell by its ctime whether another process may have written a file at home since the checkpoint from which the guard took over.

This is for files without a checksum.  Unlike the mtime, the ctime cannot be restored; but a new mode or name changes it too.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.homefs.undo.rollback import progress


class Touches(NamedTuple):
    """The time of the checkpoint, and the periods in which rollbacks have changed the job's files, in ns since 1970."""

    since: float
    rollbacks: Sequence[tuple[int, int]]

    @classmethod
    def read(cls, kept: str) -> Touches:
        """Read them for the rolled-back job with this checkpoint directory.  Without a checkpoint, the last rollback is the start."""
        directory = CheckpointDir(Path(kept))
        rollbacks = [rollback.when for rollback in progress.undone(str(directory.undo)) if rollback.ended]
        for number in directory.numbers()[-1:]:
            with contextlib.suppress(Damaged):
                return cls(directory.state(number).taken * 1e9, rollbacks)
        return cls(rollbacks[-1][1] if rollbacks else math.inf, rollbacks)

    def may_hide_write(self, st: os.stat_result) -> bool:
        """Return whether others have changed a file in a way that its mtime does not show."""
        ctime = st.st_ctime_ns
        return st.st_mtime_ns != ctime > self.since and not any(began <= ctime <= ended for began, ended in self.rollbacks)
