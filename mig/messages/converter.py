"""Home agent to its converter.

The helper that makes the original of a guest the guest's deputy (``mig.deputy.convert_main``).  It gets one message and ends after the
answer.  Both are JSON.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Converted(Message, by="the converter"):
    """The process is a deputy, whose socket comes along.  It has no ``op``."""

    pid: int
    peer_fd: int
    """The deputy's descriptor of the other end."""
    holder: int | None = None
    """The process that keeps the old memory."""


@record(frozen=True, kw_only=True)
class Failed(Message, by="the converter"):
    """It is none.  It has no ``op``, and no socket comes along."""

    message: str
    rolled_back: bool
    """Whether the process is as it was."""
    hint: str = ""


@record(frozen=True, kw_only=True)
class Convert(Message, op="convert", by="the agent", answered=(Converted, Failed)):
    """Make this process a deputy."""

    pid: int
    cgroup: str
    """In which it stands frozen."""
    drop: int
    """Mask of the signals that the guest has taken along."""
    hold: bool
    """Whether its old memory is kept."""


@record(frozen=True, kw_only=True)
class Repair(Message, op="repair", by="the agent", answered=(Converted, Failed)):
    """A converter has died with this process in its hands: finish what it began, or undo it."""

    pid: int
    cgroup: str
    """In which it stands frozen."""
