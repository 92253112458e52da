"""Obstacles to a move in the sessions and process groups of a tree, zombies included.

A process can only inherit a session or start one. CRIU forks each process before or after its parent's ``setsid``, and recreates the
session of an orphan through a helper that exits. It gives any other process to the wrong parent, or fails.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from mig.inspect.against.obstacle import Kind, Obstacle
from mig.inspect.snapshot import Member

KINDS = {
    "foreign-session": Kind(
        "{who} belongs to session {what}, which it cannot inherit from its parent again",
        "it cannot be moved together with its parent, but alone (migrate {pid} NODE)",
        "A subreaper has adopted it from another session, or its parent has left a session that began outside of the tree.",
    ),
    "abandoned-group": Kind(
        "{who} belongs to process group {what}, whose leader has joined another group",
        "wait until one of them has exited, or run it at home",
        "CRIU would wait for ever for that leader to create the group.",
    ),
}


def obstacles(members: Sequence[Member], orphans: Collection[int]) -> Iterator[Obstacle]:
    """Yield the obstacles among ``members``, of which the first is the root. ``orphans`` are those that the cell's init has adopted."""
    root, by_pid = members[0], {m.pid: m for m in members}
    born_in: dict[int, int] = {}

    def parent(m: Member) -> Member:
        return by_pid.get(m.ppid, root)

    def can_inherit(sid: int, ancestor: Member) -> bool:
        while ancestor.pid != sid and not (ancestor.pid in orphans and ancestor.sid == sid != root.sid):
            if ancestor is root or ancestor.sid not in (sid, ancestor.pid) or born_in.setdefault(ancestor.pid, sid) != sid:
                return False
            ancestor = parent(ancestor)
        return True

    for m in members:
        if m is not root and m.pid not in orphans and m.sid not in (m.pid, parent(m).sid) and not can_inherit(m.sid, parent(m)):
            yield Obstacle("foreign-session", m, str(m.sid))
        if m.pgid in by_pid and by_pid[m.pgid].pgid != m.pgid:
            yield Obstacle("abandoned-group", m, str(m.pgid))
