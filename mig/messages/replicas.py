"""Home to a job's guard, and back: the files that the job uses.

A connection of its own for the tree of one checkpoint.  What a message announces follows it as it is.
"""

from __future__ import annotations

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Refused(Message, op="error", by="the guard"):
    """The guard cannot take it, and keeps what it has."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class Wanted(Message, op="wanted", by="the guard"):
    """The job has gone on at the guard and waits for these files.  ``have`` follows, and all goes on as for a checkpoint."""

    paths: list[str]


@record(frozen=True, kw_only=True)
class Have(Message, op="have", by="the guard"):
    """The first message: the tree that the guard has."""

    size: int
    """Bytes of its table, which follow; 0: it has none."""


@record(frozen=True, kw_only=True)
class Arrived(Message, op="arrived", by="who gets files"):
    """All contents have come, and are on the guard's disk."""

    bytes: int


@record(frozen=True, kw_only=True)
class Own(Message, op="own", by="who gets files"):
    """What the guard has of the new files on its own disk.  It gets the contents that it lacks, and says ``arrived``."""

    size: int
    """Bytes of the digests that follow."""


@record(frozen=True, kw_only=True)
class Results(Message, op="results", by="the guard"):
    """What the job has changed at its guard.  Home tells what it has of that (``own``), gets the contents that it lacks, and says
    ``arrived``."""

    size: int
    """Bytes of the changes, which follow."""
    files: int
    """Bytes of all files that may come."""


@record(frozen=True, kw_only=True)
class Tree(Message, op="tree", by="home", answered=(Own, Arrived, Refused)):
    """The tree at the mark of a checkpoint."""

    size: int
    """Bytes of its table, which follow."""
