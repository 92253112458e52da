"""Keeper to the processes of its cell.

Packets over two sockets.  On one the guest's parent in the cell hears what to do and tells what becomes of the guest; on the other whoever
leads the guest's session obeys about its terminal.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages.message import Message
from mig.records import record

# -- making the cell ------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the cell"):
    """A step failed, and the cell is of no use any more; but for one about the terminal."""

    step: str
    message: str
    code: str = "failed"
    """As in ``docs/errors.md``."""
    reasons: list[str] = field(default_factory=list)
    hint: str = ""


@record(frozen=True, kw_only=True)
class Init(Message, op="init", by="the cell"):
    """There is a process 1."""

    pid: int
    """As the keeper sees it."""


@record(frozen=True, kw_only=True)
class Terminal(Message, op="tty", by="the cell"):
    """A terminal of the guest's is made.  Its master comes along."""

    id: int
    """Which of those that are proxied."""


@record(frozen=True, kw_only=True)
class Worker(Message, op="worker", by="the cell"):
    """CRIU stands ready."""

    pid: int
    """In the cell."""


@record(frozen=True, kw_only=True)
class Pivoted(Message, op="pivoted", by="the cell"):
    """The cell sees the guest's files."""


# -- the restore ----------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Opened(Message, op="opened", by="the cell"):
    """They are open, as far as they can be."""


@record(frozen=True, kw_only=True)
class Open(Message, op="open", by="the keeper", answered=(Opened, Failed)):
    """The guest will be frozen next, and has these files of home's mapped."""

    names: list[str]


@record(frozen=True, kw_only=True)
class Connected(Message, op="connected", by="the cell"):
    """They are made."""


@record(frozen=True, kw_only=True)
class Connect(Message, op="connect", by="the keeper", answered=(Connected, Failed)):
    """Make these connections of the guest anew."""

    each: list[Any]
    """``mig.network.plain.Saved``"""


@record(frozen=True, kw_only=True)
class Barrier(Message, op="barrier", by="the cell"):
    """The guest stands still, complete; so does CRIU."""


@record(frozen=True, kw_only=True)
class Share(Message, op="share", by="the keeper"):
    """At home, before ``restore``: open file descriptions that the guest shares with processes here.  They come along, in this order."""

    files: list[int]
    """By index in the guest's facts."""


@record(frozen=True, kw_only=True)
class Restore(Message, op="restore", by="the keeper", answered=(Barrier, Failed)):
    """Restore the guest from the images."""

    alternatives: list[int]
    """Pipes and sockets, by number, of which it gets the other end."""
    lazy: bool
    """Whether a pager serves memory that the images do not hold."""
    shared: list[str] | None = None
    """Those that lack shared memory.  The files that have it come along, in this order."""
    same_mapped: bool | None = None
    """Whether the files of ``open`` may be used."""


@record(frozen=True, kw_only=True)
class Restored(Message, op="restored", by="the cell"):
    """It runs, and CRIU has left."""

    pid: int
    """In the cell."""


@record(frozen=True, kw_only=True)
class Go(Message, op="go", by="the keeper", answered=(Restored, Failed)):
    """Let it run."""


# -- the guest's life -----------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Exited(Message, op="exited", by="the cell"):
    """The guest has ended."""

    status: int
    """As wait(2) gives it."""
    utime: float
    """CPU seconds of it and of the children it waited for."""
    stime: float
    """The same in the kernel."""


@record(frozen=True, kw_only=True)
class Stopped(Message, op="stopped", by="the cell"):
    """A signal has stopped it."""

    sig: int


@record(frozen=True, kw_only=True)
class Continued(Message, op="continued", by="the cell"):
    """It goes on."""


# -- the terminal ---------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Done(Message, op="done", by="the cell"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Foreground(Message, by="the keeper", answered=(Done, Failed)):
    """Who is in the foreground of the guest's terminal?  It has no ``op``, and one of these."""

    group: int | None = None
    """This process group."""
    on: bool | None = None
    """The guest's side, or nobody there."""


NEWS = (Init, Terminal, Worker, Pivoted, Opened, Connected, Barrier, Restored, Exited, Stopped, Continued, Done, Failed)
