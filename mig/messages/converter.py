"""Home agent to its converter.

The converter is the helper that turns a guest's original process into its deputy (``mig.deputy.convert_main``). It receives one message
and exits after replying. Both messages are JSON.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record

MAX_TITLE = 4096
"""Characters of :attr:`Convert.title` that fit a request, whichever they are."""


@record(frozen=True, kw_only=True)
class Converted(Message, by="the converter"):
    """The process has become a deputy, whose socket is attached. The message has no ``op``."""

    pid: int
    peer_fd: int
    """The deputy's descriptor for the other end of the socket."""
    holder: int | None = None
    """The PID of the process that retains the guest's old memory."""


@record(frozen=True, kw_only=True)
class Failed(Message, by="the converter"):
    """The conversion failed. The message has no ``op``, and no socket is attached."""

    message: str
    rolled_back: bool
    """Whether the process was restored to its previous state."""
    hint: str = ""


@record(frozen=True, kw_only=True)
class Convert(Message, op="convert", by="the agent", answered=(Converted, Failed)):
    """Make this process a deputy."""

    pid: int
    cgroup: str
    """The cgroup in which the process is frozen."""
    drop: int
    """The mask of the pending signals that moved with the guest."""
    hold: bool
    """Whether the process's old memory is retained."""
    reverse: tuple[str, str] | None = None
    """For a reverse deputy: the path of its program as the process sees it, and the value of its ``PIPES``."""
    title: str | None = None
    """The deputy's name and arguments, separated by NUL, if they are not the process's own."""


@record(frozen=True, kw_only=True)
class Repair(Message, op="repair", by="the agent", answered=(Converted, Failed)):
    """Finish or roll back the conversion of a process whose converter died midway."""

    pid: int
    cgroup: str
    """The cgroup in which the process is frozen."""
