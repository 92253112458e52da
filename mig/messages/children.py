"""Keeper and home agent, about the PIDs and child processes of a guest.

These messages use the connection of :mod:`mig.messages.home`, and only if ``prepare`` has ``children``.
"""

from __future__ import annotations

from dataclasses import field

from mig.messages.message import Message
from mig.model import Mapped, ProcessFacts
from mig.records import record


@record(frozen=True, kw_only=True)
class Pids(Message, op="pids", by="the agent"):
    """A PID range that home has reserved for the cell. The keeper passes it on to the cell's init."""

    first: int = 0
    """0: home has no range to give."""
    last: int = 0
    why_not: str = ""


@record(frozen=True, kw_only=True)
class AskPids(Message, op="pids?", by="the keeper", answered=(Pids,)):
    """Reserve a PID range: before the cell is made, and whenever its range runs low."""

    limit: int
    """The host's ``kernel.pid_max``."""
    avoid: list[int] = field(default_factory=list)
    """The IDs that the arriving guest needs in its cell."""

    @classmethod
    def first_of(cls, f: ProcessFacts, limit: int) -> AskPids:
        """Return the question for the first range of a cell."""
        return cls(limit=limit, avoid=sorted({f.pid, f.ppid, f.pgid, f.sid, f.tpgid, *f.tree, *f.tids}))


@record(frozen=True, kw_only=True)
class Cursor(Message, op="cursor", by="the cell"):
    """Init to keeper: the cell has allocated PIDs, or has switched to a new range."""

    first: int
    """The start of the current range."""
    highest: int
    """The highest PID that was allocated in it."""
    renew: bool = False
    overrun: bool = False
    """Whether PIDs outside the range were allocated."""


@record(frozen=True, kw_only=True)
class Process(Message):
    """One process of a guest. All IDs are as the guest sees them."""

    pid: int
    ppid: int
    pgid: int
    sid: int
    uid: int
    comm: bytes
    args: bytes = b""
    """As in ``/proc/PID/cmdline``, possibly truncated."""
    stopped: bool = False


@record(frozen=True, kw_only=True)
class Processes(Message, op="processes", by="the keeper"):
    """The result of a process scan. It lists the processes that have lived for a while, and all that are outside the current range."""

    pids: list[int]
    changed: list[dict[str, object]] = field(default_factory=list)
    """A :class:`Process` for each of ``pids`` that is new or has changed since this keeper's previous message."""
    first: int = 0
    """The start of the cell's current PID range. Older ranges can be released."""
    highest: int = 0
    """The highest PID that is known to be allocated in it."""
    overrun: bool = False
    """Whether the cell has allocated PIDs outside its range since the previous message."""
    serial: int | None = None
    """The last serial number that had taken effect when the scan began (:mod:`mig.agent.stop_reports`); -1 if more of it follows."""


@record(frozen=True, kw_only=True)
class Origin(Mapped):
    """The process that has sent a signal, as its receiver's siginfo shows it."""

    pid: int
    uid: int
    value: int | None = None
    """The value of sigqueue(3), as an unsigned number; missing for kill(2)."""


MONITOR = -1
"""In ``child signal`` and ``covered``: a deputy without a process, which only a signal to the root's process group reaches."""


@record(frozen=True, kw_only=True)
class ChildSignal(Message, op="child signal", by="the agent"):
    """The deputy of process ``pid`` has received a signal."""

    pid: int
    """0, if the keeper delivers origins: the rest of a part's process group, whose signal comes from the guest that it has left."""
    sig: int
    sender: int = 0
    """The sender's PID at home, by which duplicates are recognized; 0 if the signal has waited."""
    origin: Origin | None = None
    at: float | None = None
    """The reading of home's signal clock, in seconds (:mod:`mig.agent.children.signal_clock`)."""
    serial: int | None = None
    """For SIGSTOP and SIGCONT: see :mod:`mig.agent.stop_reports`."""
    more: bool | None = None
    """Other deputies may report the same signal, until ``no more signals``."""
    parent_death: bool | None = None
    """It is the root's parent-death signal, which the root may have changed or cancelled meanwhile."""


@record(frozen=True, kw_only=True)
class Covered(Message, op="covered", by="the agent"):
    """These processes have a deputy in their process group at home, so a signal to that group reaches them through their deputy."""

    pids: list[int]


@record(frozen=True, kw_only=True)
class Rescan(Message, op="rescan", by="the agent"):
    """Scan again, and report process ``pid`` even if it has not changed. One that has no deputy is reported at once, however young."""

    pid: int
    serial: int | None = None
    """See :mod:`mig.agent.stop_reports`."""


@record(frozen=True, kw_only=True)
class Probed(Message, op="probed", by="the keeper"):
    """The guest has sent a signal to these PIDs, which are not in its cell."""

    pids: list[int]
    from_file: bool | None = None
    """It has read them from a PID file instead."""


@record(frozen=True, kw_only=True)
class Shown(Message, op="shown", by="the agent"):
    """These processes have their deputies, or the guest has got a warning."""


@record(frozen=True, kw_only=True)
class Show(Message, op="show", by="the keeper", answered=(Shown,)):
    """The guest is about to tell the PIDs of children that have just been reported."""

    pids: list[int] | None = None
    """Missing: any of them."""


STALE_PID = (
    "it has told a child's PID before that child existed at home ({}), so a program there may have taken its lock or files for stale; "
    "check the results, or run it at home (mosrun -h)"
)
"""The warning if ``show`` has failed, with a place for the reason."""


@record(frozen=True, kw_only=True)
class ParentDeathSignal(Message, op="parent death signal", by="the keeper, and a part's agent"):
    """The guest's root has asked for this signal at the death of its parent (``PR_SET_PDEATHSIG``), or with 0 for none."""

    sig: int


@record(frozen=True, kw_only=True)
class ParentExited(Message, op="parent exited", by="the home agent"):
    """The parent of the guest's root has just exited. Each later ``pong`` repeats that."""

    pid: int


FROM_KEEPER = (AskPids, Processes, Probed, Show, ParentDeathSignal)
FROM_AGENT = (Pids, ChildSignal, Covered, Rescan, ParentExited)
