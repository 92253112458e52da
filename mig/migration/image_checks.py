"""Fail a dump whose images a restore would get wrong, or reject. For a checkpoint, nobody would notice until the job needs it."""

from __future__ import annotations

import resource
from collections.abc import Collection, Mapping
from typing import Any

from mig.criu import epoll_entries, images, in_flight, layout, orphans, registers, signals
from mig.errors import MoveFailed
from mig.inspect.against import sessions
from mig.inspect.reasons import sentences
from mig.inspect.snapshot import Member
from mig.kernel import epolls, procfs
from mig.migration.errors import Changed

_TABLE_STEP, _CRIU_DESCRIPTORS = 128, 40
"""A restore puts its own descriptors above the process's, and below its limit rounded down to this step."""


def check(img: str, cores: Mapping[int, Any], targets: procfs.Targets, externals: Collection[str]) -> None:
    """Raise :class:`MoveFailed` for such images of the tree with these ``targets``. ``externals`` are the targets that get a proxy."""
    if reasons := in_flight.reasons(img, externals):
        raise Changed("it has descriptors in flight", reasons=reasons, hint="try again when they have been received, or run it at home")
    if reasons := registers.reasons(cores):
        raise Changed("its registers cannot be restored", reasons=reasons, hint="try again, or run it where it starts (mosrun -L)")
    if any(epolls.EVENTPOLL in its.values() for its in targets.values()) and (reasons := epoll_entries.reasons(img)):
        raise MoveFailed("its epoll entries cannot be restored", reasons=reasons, hint="try again when that has passed, or run it at home")
    tree = images.read_entries(f"{img}/pstree.img", layout.image("pstree").pstree_entry)[1]
    if reasons := [f"thread {tid} has a pending SIGCHLD without a handler" for tid in signals.with_lost_sigchld(cores, tree)]:
        raise MoveFailed("its signals cannot be restored", reasons=reasons, hint="try again when that has passed, or run it at home")
    if len(tree) > 1:
        members = [Member(e.pid, "process", e.ppid, e.pgid, e.sid) for e in tree]
        if reasons := sentences(sessions.obstacles(members, orphans.read(img))):
            raise Changed("it changed while the move was prepared", reasons=reasons)


def check_descriptors(targets: procfs.Targets) -> None:
    """Raise :class:`MoveFailed` if a restore on a node like this one would find no room for CRIU's descriptors above the tree's."""
    # CRIU raises its limit to the system's if it may
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1] if layout.needs_shim() else int(procfs.read("/proc/sys/fs/nr_open"))
    highest = limit - limit % _TABLE_STEP - _CRIU_DESCRIPTORS
    if reasons := [f"process {procfs.inner(p)} has descriptor {max(its)}" for p, its in targets.items() if max(its, default=0) > highest]:
        raise MoveFailed(f"CRIU cannot restore descriptors above {highest}", reasons=reasons, hint="start it with a lower `ulimit -n`")
