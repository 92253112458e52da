"""Tell a file that the guest created from an older one with the same inode number, which ext4 and XFS reuse at once.  No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback.history import Step


class InodeReuse:
    """The order in which the log of ``steps`` has met the files of each inode number."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._steps = steps
        self._first: dict[tuple[Key, bytes], int] = {}
        """The first step that has recorded each file."""
        self._creations: dict[Key, list[int]] = {}
        for n, step in enumerate(steps):
            if isinstance(step.record, r.Found | r.New) and step.record.handle:
                self._first.setdefault((step.record.key, step.record.handle), n)
            if step.made is not None:
                self._creations.setdefault(step.made, []).append(n)

    def revert(self, step: Step) -> None:
        """Forget ``step``, which must be the last one not yet reverted."""
        if step.made is not None:
            self._creations[step.made].pop()

    def is_predecessor(self, key: Key, handle: bytes, *, is_directory: bool) -> bool:
        """Return whether the file with ``handle`` existed before the last creation of ``key``, which thus cannot have taken place.

        Without handles only the type tells.  It is safe to take an older file of the same type for the new one: the rollback removes
        it and restores the log's copy, and refuses if a directory has entries that the new one cannot have.
        """
        if not (creations := self._creations.get(key)):
            return False
        if (first := self._first.get((key, handle))) is None:
            return is_directory != (self._steps[creations[-1]].moved is not None)
        return first < creations[-1]
