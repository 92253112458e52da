"""Directories that a boot empties.  What a guest had there is restored from its checkpoint (:mod:`mig.checkpoints.files`), not undone."""

from __future__ import annotations

import os

from mig.homefs.undo.rollback.history import History, path_of

VOLATILE = (b"/tmp/", b"/dev/shm/", b"/run/user/", b"/run/lock/")


def is_volatile(path: bytes) -> bool:
    """Return whether ``path`` is in a directory that a boot empties, or is one."""
    return (path + b"/").startswith(VOLATILE)


def is_lost(path: bytes) -> bool:
    """Return whether a reboot has voided what the log knows about ``path``.  Anyone may have recreated a directory there since."""
    return is_volatile(path) and (not os.path.lexists(path) or os.path.isdir(path))


def moved_in(history: History) -> list[str]:
    """Return a conflict for each file that the guest moved from a persistent directory into one that a reboot has emptied.  No copy of
    it exists.
    """
    now = ((key, path_of(*name)) for name, key in history.names.items())
    lost = {key: path for key, path in now if is_volatile(path) and not os.path.lexists(path)}
    return [
        f"{os.fsdecode(path)}: the job had moved it to {os.fsdecode(to)}, which the boot has removed"
        for key, path in history.renamed
        if not is_volatile(path) and (to := lost.get(key))
    ]
