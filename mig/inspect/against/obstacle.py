"""The types for an obstacle to a move and for its user-facing text."""

from __future__ import annotations

from mig.inspect.snapshot import Holder, Member
from mig.records import record


@record(frozen=True)
class Kind:
    """The text for one kind of obstacle: ``says`` is the message template, ``remedy`` what to do, and ``why`` the manual's explanation."""

    says: str
    remedy: str
    why: str


@record(frozen=True)
class Obstacle:
    """One finding that prevents a move. Equal findings of one process are reported once, with all their descriptors."""

    kind: str
    member: Member
    what: str = ""
    other: str = ""
    fd: int = -1


def who(m: Member) -> str:
    """Format a process as ``comm (pid)`` for a message."""
    return f"{m.comm} ({m.pid})"


def named(holders: list[Holder]) -> str:
    """Format up to three processes as a list for a message."""
    names = [f"{h.comm} ({h.pid})" for h in {h.pid: h for h in holders}.values()]
    return names[0] if len(names) == 1 else f"{', '.join(names[:3])}{' and others' if len(names) > 3 else ''}"
