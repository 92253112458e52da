"""An obstacle to a move, and what a user reads of its kind."""

from __future__ import annotations

from mig.inspect.snapshot import Holder, Member
from mig.records import record


@record(frozen=True)
class Kind:
    """One kind of obstacle: ``says`` is the sentence with places for names, ``remedy`` what to do about it, ``why`` for the manual."""

    says: str
    remedy: str
    why: str


@record(frozen=True)
class Obstacle:
    """A reason before it becomes a sentence; equal obstacles of one process are told once, with all their descriptors."""

    kind: str
    member: Member
    what: str = ""
    other: str = ""
    fd: int = -1


def who(m: Member) -> str:
    """How a process is named in a sentence."""
    return f"{m.comm} ({m.pid})"


def named(holders: list[Holder]) -> str:
    """How several processes are named in a sentence."""
    names = [f"{h.comm} ({h.pid})" for h in {h.pid: h for h in holders}.values()]
    return names[0] if len(names) == 1 else f"{', '.join(names[:3])}{' and others' if len(names) > 3 else ''}"
