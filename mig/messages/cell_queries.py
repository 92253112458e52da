"""Keeper to home agent, about the guest's file operations.

The agent relays the queries of its file server, which cannot see the guest's processes.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Answer(Message, op="answer", by="the keeper"):
    """The reply to any query that has an ``id``."""

    id: int
    on: bool
    """True for yes, or for success."""


@record(frozen=True, kw_only=True)
class Mapped(Message, op="mapped?", by="the agent", answered=(Answer,)):
    """Ask whether the guest has a shared mapping of this file."""

    id: int
    ino: int
    name: str
    sleeps: bool = False
    """Whether to answer yes only if a thread waits on a futex in the mapping."""


@record(frozen=True, kw_only=True)
class Dying(Message, op="dying?", by="the agent", answered=(Answer,)):
    """Is the cell being killed?"""

    id: int


@record(frozen=True, kw_only=True)
class Caller(Message, op="caller?", by="the agent", answered=(Answer,)):
    """Ask a question about a guest thread that waits for the file server."""

    id: int
    what: str
    """The question.

    * ``position``: is the thread in a system call that uses the file offset?
    * ``offset``: is it in a call with an explicit offset?
    * ``border``: was its program told to stay on one file system, and not to start at this mount point of home?
    * ``pipe``, ``device``: is it opening a file? It then has to come home.
    * ``probes device``: the same, for a guest that stays.
    * ``closed pipe``: does no process of the guest have this named pipe open?
    * ``locker``: is it flock(1) or a shell?
    * ``locked``: has any process of the guest locked a directory at home?
    * ``executes``: is the file the program of any process of the guest?
    * ``long``: does the host's kernel take the file for longer than ``size``?
    * ``stale``: no question; the keeper starts to count its process's lseek(2) calls on the file.
    * ``appended``, ``overwrote``: its write went to the host's end of the file, which is not home's. May the host split it?
    * ``pid``: no question; it opens a PID file.
    * ``getcpu``: no question; it opens ``path``, which asks for CPU numbers, and home has only ``size`` CPUs.
    * ``output``: no question; the keeper first sends all that the guest has written to its pipes.
    * ``runs``: is it executing a file, or testing whether it may?
    * ``uses path``: is ``path`` the file that it links, or that of the descriptor by which it changes attributes?
    * ``renamed``: no question; the keeper looks up ``path``, to which home has moved a directory.
    * ``closed``, ``unlock``: has the guest closed the shared file with the index ``ino``? If so, the second releases its locks. ``size`` is
      the file's number of links.
    """
    tid: int
    """The thread's ID in the keeper's PID namespace."""
    ino: int
    """The inode number of the file or directory, as the host shows it."""
    size: int = 0
    """For ``long``: the file's size at home. For ``appended``: the offset after the write, on the host. For ``pid``: the PID."""
    path: str | None = None


@record(frozen=True, kw_only=True)
class StandStill(Message, op="stand still", by="the agent", answered=(Answer,)):
    """Stall (``on``) or resume all threads of the guest, because a process at home uses a file that the guest has mapped."""

    id: int
    on: bool


@record(frozen=True, kw_only=True)
class Offer(Message, op="offer", by="the agent", answered=(Answer,)):
    """Create a proxy for a unix socket at home, so that the guest can connect to it."""

    id: int
    number: int
    """The ID of the socket at home."""
    kind: int
    """The socket's type, or 0 if it no longer exists."""
