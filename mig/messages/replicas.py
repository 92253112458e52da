"""Home to a job's guard, and back: replicas of the job's files.

The file tree of each checkpoint has its own connection. The data that a message announces follows it as raw bytes.
"""

from __future__ import annotations

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Refused(Message, op="error", by="the guard"):
    """The guard rejects the file tree and keeps its current replica."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class Wanted(Message, op="wanted", by="the guard"):
    """After a failover, the job waits at the guard for these files. ``have`` follows, and the exchange continues as for a checkpoint."""

    paths: list[str]


@record(frozen=True, kw_only=True)
class Have(Message, op="have", by="the guard"):
    """The first message: the tree that the guard has."""

    size: int
    """Bytes of the tree's table, which follow; 0 if the guard has no tree."""
    takes_first_keys: bool | None = None
    """Whether the guard accepts a table with the inode numbers that a restart has preserved."""


@record(frozen=True, kw_only=True)
class Arrived(Message, op="arrived", by="who gets files"):
    """All contents have come, and are on the guard's disk."""

    bytes: int


@record(frozen=True, kw_only=True)
class Own(Message, op="own", by="who gets files"):
    """The digests of the new files that the receiver already has on its own disk. It then gets the rest and replies ``arrived``."""

    size: int
    """Bytes of the digests that follow."""
    takes_before: bool | None = None
    """Whether home expects the ``before`` of ``results`` ahead of the contents."""


@record(frozen=True, kw_only=True)
class Results(Message, op="results", by="the guard"):
    """The changes that the job made at its guard. Home replies ``own``, gets the contents that it lacks, and replies ``arrived``."""

    size: int
    """Bytes of the changes, which follow."""
    files: int
    """Bytes of all files that may come."""
    before: int | None = None
    """Bytes of the old attributes and checksums of the files that the job has changed. They follow after ``own``, if that asks for them."""


@record(frozen=True, kw_only=True)
class Tree(Message, op="tree", by="home", answered=(Own, Arrived, Refused)):
    """The job's file tree at the time of a checkpoint."""

    size: int
    """Bytes of the tree's table, which follow."""
