"""Directories that a boot empties.  What a guest had there is restored from its checkpoint (:mod:`mig.checkpoints.files`), not undone."""

from __future__ import annotations

import contextlib
import errno
import os

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.dir_paths import Directory
from mig.homefs.undo.rollback.history import NOTHING, History, Look, Name, path_of

VOLATILE = (b"/tmp/", b"/dev/shm/", b"/run/user/", b"/run/lock/")


def is_volatile(path: bytes) -> bool:
    """Return whether ``path`` is in a directory that a boot empties, or is one."""
    return (path + b"/").startswith(VOLATILE)


def is_lost(path: bytes) -> bool:
    """Return whether a reboot has voided what the log knows about ``path``.  Anyone may have recreated a directory there since."""
    return is_volatile(path) and (not os.path.lexists(path) or os.path.isdir(path))


def look_after_boot(look: Look, place: Directory, name: bytes) -> r.Key:
    """Call ``look``, but raise ``FileNotFoundError`` for a missing name that may have existed until the boot."""
    if (key := look(place, name)) == NOTHING and is_volatile(path := path_of(place, name)):
        raise FileNotFoundError(errno.ENOENT, "the boot may have removed it", path)
    return key


def directories(history: History) -> set[Directory]:
    """Return the directories that are volatile after the last step of ``history``, wherever they were before."""
    found = [history.root.at(top) for top in VOLATILE]
    for place in found:
        found.extend(place.children.values())
    return set(found)


def moved_in(history: History, look: Look) -> list[str]:
    """Return a conflict for each name that was persistent at the mark, and that renames have taken to where a reboot has removed it.

    No copy of its file exists.  This reverts all steps of ``history``.
    """
    lost: dict[Name, bytes] = {}
    for name, key in history.names.items():
        if key != NOTHING and is_volatile(path := path_of(*name)):
            with contextlib.suppress(OSError):  # its directory is gone too
                if look(*name) == key:
                    continue
            lost[name] = path
    for step in reversed(history.steps):
        step.revert()
        paths = [lost.pop(name, b"") for name, _ in step.named]
        if isinstance(step.record, r.Rename):
            lost |= {name: path for (name, _), path in zip(step.named, reversed(paths), strict=True) if path}
    return sorted(
        f"{os.fsdecode(path_of(*name))}: the job had moved it to {os.fsdecode(to)}, which the boot has removed"
        for name, to in lost.items()
        if not is_volatile(path_of(*name))
    )
