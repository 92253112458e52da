"""File server to its home agent.

A connection of its own for what it has to ask.  Answers come in any order and repeat the number of the question.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Answer(Message, by="the agent"):
    """The answer.  It has no ``op``."""

    id: int
    comes: bool
    """To ``used``: the guest has the file mapped, so it stands still and comes home.  To ``offer``: its host has done so.  To ``lacks``:
    look again.  To ``dying`` and ``caller``: it is so."""


@record(frozen=True, kw_only=True)
class Used(Message, op="used", by="the file server", answered=(Answer,)):
    """A process at home uses a file that the guest may have mapped."""

    id: int
    file: tuple[int, int]
    """Device and inode."""
    path: str
    pid: int
    """Of that process; -1: it is not known."""


@record(frozen=True, kw_only=True)
class Offer(Message, op="offer", by="the file server", answered=(Answer,)):
    """The guest is about to hear of a unix socket of home's: have one in its place."""

    id: int
    number: int
    """Names it."""
    kind: int
    """The type of the socket; 0: it is gone."""


@record(frozen=True, kw_only=True)
class Lacks(Message, op="lacks", by="the file server", answered=(Answer,)):
    """The guest needs a file of which only the guard of its lost home could have a copy, and has none: the guest waits."""

    id: int
    path: str


@record(frozen=True, kw_only=True)
class Dying(Message, op="dying", by="the file server", answered=(Answer,)):
    """A guest with checkpoints closes a file that it has locked: is its cell being killed?"""

    id: int


@record(frozen=True, kw_only=True)
class Caller(Message, op="caller", by="the file server", answered=(Answer,)):
    """A question for the keeper about a thread that waits for a request: see its ``caller?``."""

    id: int
    what: str
    tid: int
    ino: int
    name: str = ""
    """Of the file, for people."""


@record(frozen=True, kw_only=True)
class Opened(Message, op="opened", by="the file server"):
    """A process at home has opened a file for writing, in which a thread of the guest may sleep on a futex."""

    file: tuple[int, int]
    """Device and inode."""
    path: str
    pid: int


@record(frozen=True, kw_only=True)
class Unwritten(Message, op="unwritten", by="the file server"):
    """Dirty pages of the guest could not be written to their file."""

    why: str
    """Which file, and the error; empty: a restart from a checkpoint has undone the loss."""


QUESTIONS = (Used, Offer, Lacks, Dying, Caller, Opened, Unwritten)
