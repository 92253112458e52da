"""The reasons against exporting a running job, and against resuming an exported one.

The seal proves only that a node of the pool wrote a checkpoint. What the job may do is decided as for any guest that comes home: its images
are validated against the credentials of its new deputy, a process of the caller (:mod:`mig.criu.validate`).
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection

from mig.checkpoints.disk import About, State
from mig.checkpoints.files.entry import APPENDED, WRITTEN, Entry
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.inspect import rights
from mig.model import ProcessFacts, Rights, Sandbox


def against_stopping(facts: ProcessFacts) -> list[str]:
    """Return why a running job cannot be stopped for an export. It runs on for a moment after its checkpoint, which no pipe can undo."""
    pipes = [e for e in facts.externals if e.kind == "pipe" and not e.ended and any(fd != 2 for _, fd in e.holders)]
    reasons = [f"it {'reads from' if e.dir == 'r' else 'writes to'} {e.key}, whose other end cannot go with it" for e in pipes]
    if facts.sandbox is not None and facts.sandbox.view == Sandbox.NAMESPACE:
        reasons.append("it runs in a mount namespace of its own, without which it could not resume")
    elif facts.has_view and facts.shared_files:
        reasons.append("it has files that were passed into its chroot, without which it could not resume")
    return reasons


def against_caller(about: About, uid: int, gid: int, groups: Collection[int]) -> list[str]:
    """Return why a process with these credentials may not resume the job. A checkpoint does not bring back a group that its user lost."""
    if about.uid != uid:
        return [f"it belongs to user {about.uid}, you are user {uid}"]
    return [f"the job is in group {g}, and you are not" for g in sorted({about.gid, *about.groups} - {gid, *groups})]


def against_processes(about: About, facts: ProcessFacts, has: Rights) -> list[str]:
    """Return what the job's processes have beyond the user and groups of ``about`` and the caller's privileges ``has``."""
    if about.uid == 0:
        return []
    out = [f"one of its processes is user {u}'s" for u in sorted({facts.uid, *facts.uids} - {about.uid})]
    out += [f"one of its processes is in group {g}" for g in sorted({facts.gid, *facts.gids} - {about.gid, *about.groups})]
    if rights.together([has, facts.rights]) != has:
        out.append(f"it has privileges that you lack: {'; '.join(rights.words(facts.rights))}")
    return out


def changed_outputs(state: State, user: User) -> list[str]:
    """Return a message for each file that the job has open for writing, and that differs from the checkpoint. Blocks.

    No undo log vouches for these files. Inputs and temporary files are verified by every restart (:mod:`mig.checkpoints.files.verify`).
    """
    outputs = [e for e in map(Entry.from_map, state.files or ()) if stat.S_ISREG(e.mode) and e.use & (WRITTEN | APPENDED)]
    with acting_as(user):
        return [f"{e.name} {why}" for e in outputs if (why := _difference(e))]


def _difference(e: Entry) -> str:
    try:
        fd = os.open(e.path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        return "" if is_volatile(e.path) else f"cannot be opened on this node: {error.strerror}"
    try:
        return "" if e.matches(fd) else "was changed or replaced after the checkpoint"
    finally:
        os.close(fd)
