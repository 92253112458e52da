"""File server to its home agent.

The file server sends its own queries on a separate connection. Replies come in any order and repeat the query's ID.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Answer(Message, by="the agent"):
    """The reply to any query. The message has no ``op``."""

    id: int
    comes: bool
    """The result, whose meaning depends on the query.

    * ``used``: the guest has the file mapped, so it is stalled and moves home.
    * ``offer``: the host has created the proxy socket.
    * ``lacks``: retry the lookup.
    * ``dying`` and ``caller``: the answer is yes.
    """


@record(frozen=True, kw_only=True)
class Used(Message, op="used", by="the file server", answered=(Answer,)):
    """A process at home uses a file that the guest may have mapped."""

    id: int
    file: tuple[int, int]
    """Device and inode."""
    path: str
    pid: int
    """The PID of the process at home, or -1 if unknown."""
    shown: int | None = None
    """The inode number by which the guest knows the file, if that is another."""


@record(frozen=True, kw_only=True)
class Offer(Message, op="offer", by="the file server", answered=(Answer,)):
    """Have the host create a proxy for a unix socket at home, which the guest is about to look up."""

    id: int
    number: int
    """The ID of the socket at home."""
    kind: int
    """The socket's type, or 0 if it no longer exists."""


@record(frozen=True, kw_only=True)
class Lacks(Message, op="lacks", by="the file server", answered=(Answer,)):
    """After a failover, the guest waits for a file of its lost home of which the guard has no replica."""

    id: int
    path: str


@record(frozen=True, kw_only=True)
class Dying(Message, op="dying", by="the file server", answered=(Answer,)):
    """A guest with checkpoints closes a file that it has locked: is its cell being killed?"""

    id: int


@record(frozen=True, kw_only=True)
class Caller(Message, op="caller", by="the file server", answered=(Answer,)):
    """Forward a ``caller?`` query to the keeper, about a guest thread that waits for a file system request."""

    id: int
    what: str
    tid: int
    ino: int
    name: str = ""
    """The file's name, for messages."""


@record(frozen=True, kw_only=True)
class Opened(Message, op="opened", by="the file server"):
    """A process at home has opened a file for writing, in which a thread of the guest may sleep on a futex."""

    file: tuple[int, int]
    """Device and inode."""
    path: str
    pid: int
    shown: int | None = None
    """The inode number by which the guest knows the file, if that is another."""


@record(frozen=True, kw_only=True)
class Unwritten(Message, op="unwritten", by="the file server"):
    """Dirty pages of the guest could not be written to their file."""

    why: str
    """The file and the error; empty if a restart from a checkpoint has undone the loss."""


@record(frozen=True, kw_only=True)
class Doubt(Message, op="doubt", by="the file server"):
    """A file operation of the guest may have had another effect than at home. The text becomes an event, and a warning at its exit."""

    text: str
    unreliable: bool
    """Whether the guest must not exit with status 0."""


@record(frozen=True, kw_only=True)
class OwnPipe(Message, op="pipe", by="the file server"):
    """The guest may use this named pipe on its host, where programs at home do not reach it."""

    file: tuple[int, int]
    """Device and inode."""
    names: list[str]
    """Paths that have just led to the pipe; none if the guest is about to remove it."""


QUESTIONS = (Used, Offer, Lacks, Dying, Caller, Opened, Unwritten, Doubt, OwnPipe)
