"""Keeper to the processes of its cell.

Packets are sent over two sockets. On one, the guest's parent in the cell takes commands and reports the guest's state changes. On the
other, the leader of the guest's session takes commands about the terminal.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages.message import Message
from mig.records import record

# -- making the cell ------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the cell"):
    """A step failed. The cell is unusable from now on, unless the step concerned the terminal."""

    step: str
    message: str
    code: str = "failed"
    """The error code, as in ``docs/errors.md``."""
    reasons: list[str] = field(default_factory=list)
    hint: str = ""


@record(frozen=True, kw_only=True)
class Init(Message, op="init", by="the cell"):
    """The cell's init process (PID 1) is running."""

    pid: int
    """The init process's PID in the keeper's namespace."""


@record(frozen=True, kw_only=True)
class Terminal(Message, op="tty", by="the cell"):
    """A pseudoterminal was created for the guest. Its master descriptor is attached."""

    id: int
    """The ID of the proxied terminal."""


@record(frozen=True, kw_only=True)
class Worker(Message, op="worker", by="the cell"):
    """The CRIU worker is ready for the restore, or another process for ``launch``."""

    pid: int
    """The worker's PID in the cell."""


@record(frozen=True, kw_only=True)
class Pivoted(Message, op="pivoted", by="the cell"):
    """The cell has pivoted its root to the guest's file system. For a start by exec, the keeper has done that and sends this."""


# -- the restore ----------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Opened(Message, op="opened", by="the cell"):
    """The files named in ``open`` have been opened, where that was possible."""


@record(frozen=True, kw_only=True)
class Open(Message, op="open", by="the keeper", answered=(Opened, Failed)):
    """Open the home files that the guest has mapped, ahead of its freeze."""

    names: list[str]


@record(frozen=True, kw_only=True)
class Connected(Message, op="connected", by="the cell"):
    """The connections named in ``connect`` have been recreated."""


@record(frozen=True, kw_only=True)
class Connect(Message, op="connect", by="the keeper", answered=(Connected, Failed)):
    """Recreate these TCP connections of the guest."""

    each: list[Any]
    """One ``mig.network.plain.Saved`` for each connection."""


@record(frozen=True, kw_only=True)
class Barrier(Message, op="barrier", by="the cell"):
    """The guest is fully restored but still frozen, and CRIU waits for ``go``."""


@record(frozen=True, kw_only=True)
class Share(Message, op="share", by="the keeper"):
    """Pass the open file descriptions that the guest shares with processes at home. Sent only at home, before ``restore``."""

    files: list[int]
    """The index in the guest's facts of each attached descriptor, in order."""


@record(frozen=True, kw_only=True)
class Restore(Message, op="restore", by="the keeper", answered=(Barrier, Failed)):
    """Restore the guest from the images."""

    alternatives: list[int]
    """IDs of the pipes and sockets for which the guest gets the alternative end."""
    lazy: bool
    """Whether a pager serves memory that the images do not hold."""
    shared: list[str] | None = None
    """Names of the images that lack shared memory. The files with that memory are attached in this order."""
    same_mapped: bool | None = None
    """Whether the files opened for ``open`` may be used."""


@record(frozen=True, kw_only=True)
class Launch(Message, op="launch", by="the keeper", answered=(Barrier, Failed)):
    """Start the guest by exec instead. Its description is attached (``mig.cell.namespaces.launch``)."""


@record(frozen=True, kw_only=True)
class Restored(Message, op="restored", by="the cell"):
    """The guest is running, and CRIU has exited."""

    pid: int
    """The guest's PID in the cell."""


@record(frozen=True, kw_only=True)
class Go(Message, op="go", by="the keeper", answered=(Restored, Failed)):
    """Let the restored guest run."""


# -- the guest's life -----------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Exited(Message, op="exited", by="the cell"):
    """The guest has exited."""

    status: int
    """The wait(2) status."""
    utime: float
    """User CPU seconds of the guest and of the children that it waited for."""
    stime: float
    """System CPU seconds of the same processes."""


@record(frozen=True, kw_only=True)
class Stopped(Message, op="stopped", by="the cell"):
    """A signal has stopped the guest."""

    sig: int


@record(frozen=True, kw_only=True)
class Continued(Message, op="continued", by="the cell"):
    """The stopped guest has been continued."""


# -- the terminal ---------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Done(Message, op="done", by="the cell"):
    """The terminal command succeeded, or the cell of a start by exec is ready for its mounts."""


@record(frozen=True, kw_only=True)
class Foreground(Message, by="the keeper", answered=(Done, Failed)):
    """Set the foreground process group of the guest's terminal. The message has no ``op``, and exactly one of its fields."""

    group: int | None = None
    """The process group to put in the foreground."""
    on: bool | None = None
    """True puts the guest in the foreground, False in the background."""


# -- a part's placeholders ------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Placeholder(Message, op="placeholder", by="the cell"):
    """The spawner has created the placeholder ``pid`` for process group ``group``, or has started itself."""

    pid: int
    group: int = 0
    is_spawner: bool = False


@record(frozen=True, kw_only=True)
class Spawn(Message, op="spawn", by="the keeper"):
    """Create a placeholder with this PID in this process group, unless the PID is in use."""

    pid: int
    group: int


@record(frozen=True, kw_only=True)
class Signalled(Message, op="signalled", by="the cell"):
    """The guest has sent a signal to the placeholder ``pid``."""

    pid: int
    sig: int
    sender: int
    uid: int
    value: int | None = None
    """The value of sigqueue(3)."""


NEWS = (Init, Terminal, Worker, Pivoted, Opened, Connected, Barrier, Restored, Exited, Stopped, Continued, Done, Failed)
