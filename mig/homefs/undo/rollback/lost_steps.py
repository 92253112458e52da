"""Find the logged changes of names that a power failure has kept from the disks.

Each file system keeps its changes in order, so it lacks only its last ones.  But one may be seconds behind another.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from mig.homefs import identity
from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import rights, volatile_dirs
from mig.homefs.undo.rollback.dir_paths import Directory
from mig.homefs.undo.rollback.history import NOTHING, History, Name, Step, path_of
from mig.homefs.undo.rollback.inode_reuse import InodeReuse


class LostSteps:
    """The comparison of ``history`` with the disks.  It reverts the steps that it examines.

    ``restored`` maps the files that an interrupted rollback has recreated to their new keys, or is None if no rollback has begun.
    ``booted``: /tmp may have been emptied.
    """

    def __init__(self, history: History, restored: Mapping[Key, Key] | None, *, booted: bool) -> None:
        self._history, self._restored, self._booted = history, restored, booted
        self._reuse = InodeReuse(history.steps)

    def find(self) -> set[int]:
        """Return the indices of each file system's steps, from its first lost change of a name on.  Raises :class:`r.Damaged`."""
        history, device = self._history, 0
        steps, names, depths = dict[int, list[int]](), dict[int, set[Name]](), dict[int, int]()
        for n, step in enumerate(history.steps):
            if not isinstance(step.record, r.New | r.Old):  # these follow a step of their file system, or have no path
                device = _device(step.place)
            steps.setdefault(device, []).append(n)
        for name in history.names:
            names.setdefault(device := _device(name[0]), set()).add(name)
            if name[0].is_in(history.root):
                depths[device] = min(depth := name[0].path().count(b"/"), depths.get(device, depth))
        lost = list[int]()
        for device in sorted(names, key=lambda device: depths.get(device, 0)):  # a rename above a mount point changes the paths below
            its = steps.get(device, [])
            rest = its[self._done(its, names[device]) :]
            lost += rest[next((i for i, n in enumerate(rest) if self._changes_names(n)), len(rest)) :]
        return set(lost)

    def _changes_names(self, n: int) -> bool:
        return isinstance(self._history.steps[n].record, r.NAMES)

    def _done(self, steps: list[int], names: set[Name]) -> int:
        """Return how many of one file system's ``steps`` have reached its disk: the number after which all its ``names`` match.

        If no number fits, others have changed names; all steps count, and the conflict check reports it.  If power failed during a
        rollback, one step may be half undone, and is counted so that it is undone again.
        """
        wrong = {name for name in names if not self._is_right(name)}
        best, fewest = len(steps), wrong
        for n in range(len(steps), 0, -1):
            if not wrong:
                return n
            step = self._history.steps[steps[n - 1]]
            self._history.revert(step)
            self._reuse.revert(step)
            changed = names if step.moved or step.replaced else {name for name, _ in step.named}
            if step.made is not None:  # other links of the older file that was taken for its result
                changed = changed | {name for name in wrong if self._history.names[name] == step.made}
            wrong = (wrong - changed) | {name for name in changed if not self._is_right(name)}
            if len(wrong) < len(fewest):
                best, fewest = n - 1, wrong
        if not wrong or self._restored is None:
            return len(steps) if wrong else 0
        changes = [n for n, step in enumerate(steps) if self._changes_names(step)]
        near = [n for n in changes if n < best][-1:] + [n for n in changes if n >= best][:1]
        if len(fewest) > 1 or not any(_may_restore(self._history.steps[steps[n]], *fewest) for n in near):
            raise r.Damaged("power has failed again while files were rolled back")
        return max(best, near[-1] + 1)

    def _is_right(self, name: Name) -> bool:
        if not name[0].is_in(self._history.root):
            return True
        key, path = self._history.names[name], path_of(*name)
        if (st := look(path)) is None:
            return key == NOTHING or (self._booted and volatile_dirs.is_volatile(path))
        is_same = (st.st_dev, st.st_ino) in (key, (self._restored or {}).get(key, key))
        return is_same and not self._reuse.is_predecessor(key, handle_of(path), is_directory=r.is_directory(st.st_mode))


def _may_restore(step: Step, name: Name) -> bool:
    """Return whether undoing ``step`` may put a file at ``name``.  The record of any other restored file must not be missing."""
    return isinstance(step.record, r.Remove | r.Rename) and name in dict(step.named)


def _device(place: Directory) -> int:
    """Return the device of the nearest directory at or above ``place`` that the guest has changed, or 0."""
    while place.key is None and place.parent is not None:
        place = place.parent
    return (place.key or NOTHING)[0]


def look(path: bytes) -> os.stat_result | None:
    """Return the result of lstat(2), or None if there is no such file."""
    try:
        return rights.reading(lambda: os.lstat(path))
    except (FileNotFoundError, NotADirectoryError):
        return None


def handle_of(path: bytes) -> bytes:
    """Return the lasting handle of the file at ``path``, or b""."""
    try:
        fd = rights.reading(lambda: os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
    except (FileNotFoundError, NotADirectoryError):
        return b""
    try:
        return identity.handle(fd)
    finally:
        os.close(fd)
