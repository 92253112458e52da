"""Reach a job's files on NFS with root_squash, where root is nobody. ``mig/criu/as_owner.c`` does the same for CRIU."""

from __future__ import annotations

from collections.abc import Callable, Collection

from mig.kernel import procfs, syscalls
from mig.model import ProcessFacts

Owner = syscalls.FileIds | int | None
"""A user's credentials, the PID of a process that has them, or None if there is no single user."""


def of(facts: ProcessFacts) -> syscalls.FileIds | None:
    """Return the credentials of a tree, if all its processes have the same."""
    return None if facts.groups is None else (facts.uid, facts.gid, tuple(facts.groups))


def if_denied[**P, T](owner: Owner, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Make a call on a file, and repeat it as ``owner`` if it is denied. Raises ``ProcessLookupError`` if that process has exited."""
    try:
        return call(*args, **kwargs)
    except PermissionError:
        if owner is None:
            raise
    with syscalls.with_file_ids(_of_process(owner) if isinstance(owner, int) else owner):
        return call(*args, **kwargs)


def verified_groups(claimed: ProcessFacts, uids: Collection[int], gids: Collection[int]) -> list[int] | None:
    """Return those of a host's ``claimed`` groups that home has recorded for the tree; None if it claims another user or group."""
    if claimed.groups is None or claimed.uid not in uids or claimed.gid not in gids:
        return None
    return [gid for gid in claimed.groups if gid in gids]


def _of_process(pid: int) -> syscalls.FileIds:
    status = procfs.status(pid)
    return status.uids[3], status.gids[3], tuple(status.groups)
