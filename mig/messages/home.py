"""Keeper to home agent.

There is one connection for each stay of the guest in a cell, and it survives network outages. The keeper reports the guest's state and
requests resources at home; the agent forwards signals and commands.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages import departure
from mig.messages.cell_network import AskBound, Bound, Datagram, InUse, Network, PortsUsed, PortsWanted, Speaks
from mig.messages.cell_queries import Answer, Caller, Dying, Mapped, Offer, StandStill
from mig.messages.cell_setup import AskBusy, AskClocks, AskEnds, AskRefused, Elsewhere
from mig.messages.children import Origin
from mig.messages.message import Message
from mig.messages.units import Unit
from mig.records import record

TUNNEL = -2
"""The ID of the channel that carries IP packets."""
IMAGES = -3
"""The ID of the channel that carries a checkpoint (:class:`mig.messages.migration.Images`)."""

# -- what becomes of the guest --------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Reached(Message, op="reached", by="the agent"):
    """The agent has connected to the requested service at home."""

    id: int
    """The ID of the new channel."""
    is_log: bool | None = None
    """Whether the service is the system log (:mod:`mig.channels.logs`)."""


@record(frozen=True, kw_only=True)
class Hello(Message, by="the keeper", answered=(Reached,)):
    """The first message of each connection.  It has no ``op``."""

    token: bytes
    """The token that the home agent sent in ``prepare``."""
    epoch: int
    """The epoch of the stay to which the connection belongs."""
    kind: str
    """``keeper``: for the messages below; ``channel``: for a pipe, a terminal or a socket; ``service``: to a service at home;
    ``signals``: for ``signals confirmed``."""
    id: int | None = None
    """The ID of the pipe, terminal or socket, or ``TUNNEL`` for IP packets. For a ``service``: the PID of a reverse deputy."""
    number: int | None = None
    """The service's ID, as given in ``offer``."""
    name: bytes | None = None
    """The service's abstract socket name, if it has no ``number``."""
    type: int | None = None
    """The type of the service's socket."""
    uid: int | None = None
    """The user ID of the connecting process."""
    named: bool | None = None
    """Whether the client's datagram socket is bound to a name, which suggests that it expects a reply."""
    mid: str | None = None
    """The ID of the move that created the keeper. The keeper of an aborted move may connect late, with the next move's epoch."""
    boot: str | None = None
    """The boot ID of the keeper's node, which may have rebooted since the move was ordered."""


@record(frozen=True, kw_only=True)
class Accepted(Message, op="accepted", by="the keeper"):
    """The keeper has received ``go``, and the guest is about to run on its node."""

    unconfirmed: list[str] | None = None
    """As in ``go``."""


@record(frozen=True, kw_only=True)
class Running(Message, op="running", by="the keeper"):
    """The guest runs here now."""

    host_pid: int = 0
    """The guest's PID on the host."""
    proxied: list[int]
    """Pipes, terminals and sockets that go through the agent."""
    answers: bool = False
    """Whether the keeper answers ``mapped?`` and ``stand still``."""
    offers: bool = False
    """Whether the keeper understands ``offer``."""
    saves: bool | None = None
    """Whether the keeper takes checkpoints (``save``)."""
    no_network: str | None = None
    """Why the guest has its host's network instead of home's; missing: it has home's, or an older version runs there."""
    orders_output: bool | None = None
    """Whether the keeper keeps output to a pipe with other writers in order, or warns if it cannot."""
    origins: bool | None = None
    """Whether the keeper delivers a signal's ``origin``."""
    rescans: bool | None = None
    """Whether the keeper understands ``rescan``."""
    prints: bool | None = None
    """Whether the keeper understands ``print``."""
    keeps_datagrams: bool | None = None
    """Whether the keeper loses no datagrams in a move, or warns if it does."""
    holds_opens: bool | None = None
    """Whether an open that works only at home stays frozen after a failed move, and fails when ``stand still`` ends."""
    confirms_signals: bool | None = None
    """Whether the keeper understands ``confirm signals`` and ``no more signals``."""


@record(frozen=True, kw_only=True)
class Stored(Message, op="stored", by="the keeper"):
    """The guest's images are stored on home's disk, and the guest runs nowhere."""

    uses: str = ""
    """The CPU features that the guest may use."""
    connected: bool = False
    """Whether the guest needs home's network as soon as it resumes."""
    bound: list[tuple[str, str, int]] = field(default_factory=list)
    """Protocol, address and port of its TCP listeners and UDP sockets."""
    addresses: list[str] = field(default_factory=list)
    """The local addresses of all its sockets."""
    has_locks: bool = False
    """Whether it holds file locks."""


@record(frozen=True, kw_only=True)
class Stats(Message, op="stats", by="the keeper"):
    """The guest's resource usage, sent each second."""

    cpu_s: float = 0.0
    """CPU seconds since it was started."""
    rss: int = 0
    """Bytes of memory."""
    uses: str = ""
    """The CPU features that the guest may use."""
    arriving: int = 0
    """Bytes of the guest's memory that post-copy has not delivered yet."""
    waiting_for: str = ""
    """The node that holds the missing memory, if it does not respond."""
    waiting_s: float = 0.0
    stands: str = ""
    """Why the guest is stalled."""


@record(frozen=True, kw_only=True)
class Pong(Message, op="pong", by="the agent"):
    """Home's reply to the keeper's heartbeat."""

    cut_off: list[int] | None = None
    """Input pipes whose writer was lost when home restarted, by their ids."""
    sent: int = 0
    """As in the ``ping``."""
    realtime: int = 0
    """Home's wall clock in nanoseconds; 0 from an older agent."""
    exited_parent: int | None = None
    """The PID of the root's parent, once that has exited."""


@record(frozen=True, kw_only=True)
class Ping(Message, op="ping", by="the keeper", answered=(Pong,)):
    """A heartbeat with the host's clocks in nanoseconds, sent each second and before the guest's next move."""

    sent: int
    """The keeper's own CLOCK_BOOTTIME, by which home states the end of the lease."""
    guest: tuple[int, int]
    """The guest's CLOCK_MONOTONIC and CLOCK_BOOTTIME."""


@record(frozen=True, kw_only=True)
class Stopped(Message, op="stopped", by="the keeper"):
    """A signal has stopped the guest."""

    sig: int
    serial: int | None = None
    """The last serial number that had taken effect (:mod:`mig.agent.stop_reports`); -1 if the report is known to be outdated."""


@record(frozen=True, kw_only=True)
class Continued(Message, op="continued", by="the keeper"):
    """The stopped guest has been continued."""

    serial: int | None = None
    """See :attr:`Stopped.serial`."""


@record(frozen=True, kw_only=True)
class Shelved(Message, op="shelved", by="the keeper"):
    """The guest was frozen because its host left the pool and no node took it (``on``), or it has been thawed again."""

    on: bool
    state: str
    """The guest's state as ``mosps`` shows it."""


@record(frozen=True, kw_only=True)
class Exit(Message, op="exit", by="the keeper"):
    """The guest has exited."""

    status: int
    """The wait(2) status."""
    positions: dict[int, int] = field(default_factory=dict)
    """The final offsets of the files that the guest shared with processes at home, by file index."""
    unaware: dict[int, bool] | None = None
    """The output pipes, by external ID, in which no write has failed for lack of a reader; for each, whether that would have killed it."""
    aware: list[int] | None = None
    """The output pipes in which a write has failed. The guest has had any others only in an earlier cell, or has them directly."""


@record(frozen=True, kw_only=True)
class RootExit(Message, op="root exit", by="the keeper"):
    """The guest's root has exited, and other processes live on. ``exit`` follows when the last of them has exited."""

    status: int
    """The root's wait(2) status."""


@record(frozen=True, kw_only=True)
class Printed(Message, op="printed", by="the keeper"):
    """The answer to ``print``."""

    done: bool
    """Whether the lines were written."""


@record(frozen=True, kw_only=True)
class Print(Message, op="print", by="the agent", answered=(Printed,)):
    """Write the warnings of the root's exit through a survivor's descriptor, whose next write would overwrite them if home did."""

    path: bytes
    """The file that is the root's standard error."""
    what: str
    """The job's name."""
    lines: list[str]
    """The warnings."""


@record(frozen=True, kw_only=True)
class SignalsConfirmed(Message, op="signals confirmed", by="the keeper"):
    """The answer to ``confirm signals``, on a connection of the kind ``signals``."""

    serial: int
    """That of the latest request."""


@record(frozen=True, kw_only=True)
class ConfirmSignals(Message, op="confirm signals", by="the agent", answered=(SignalsConfirmed,)):
    """Answer once the earlier signals are delivered. Home holds the guest's input meanwhile."""

    serial: int


@record(frozen=True, kw_only=True)
class Successor(Message, op="successor", by="the agent"):
    """Home has dealt with the root's exit."""

    pid: int
    """The guest's PID at home from now on."""
    root_group: int
    """The root's process group, which gets the terminal's signals."""


@record(frozen=True, kw_only=True)
class Survivors(Message, op="survivors", by="the keeper"):
    """The processes that have outlived the guest's root; sent whenever one of these fields changes."""

    pids: list[int]
    """The top process of each tree."""
    comm: str
    """The name of the first of them."""
    in_root_group: bool = True
    """Whether any process is still in the root's process group."""
    closed: list[int] = field(default_factory=list)
    """At home: the externals whose real descriptors they have closed."""


@record(frozen=True, kw_only=True)
class Duplicated(Message, op="duplicated", by="the keeper"):
    """The guest has made an IPC object under a key or name that one at home has too."""

    what: str


@record(frozen=True, kw_only=True)
class Sync(Message, op="sync", by="the keeper"):
    """The guest has called sync(2) or syncfs(2), and home has its earlier writes."""


@record(frozen=True, kw_only=True)
class Synced(Message, op="synced", by="the agent"):
    """Home has synced its disks for every ``sync``."""


@record(frozen=True, kw_only=True)
class AskSynced(Message, op="synced?", by="the keeper", answered=(Synced,)):
    """The guest is about to change a file, write output or leave, after a ``sync``."""


@record(frozen=True, kw_only=True)
class IpcObjects(Message, op="ipc objects", by="the keeper"):
    """The IPC objects with a key or name that the guest has created on its host; sent when the set changes."""

    objects: list[str]
    final: bool = False
    """Whether the guest has exited, so that these are destroyed with its cell."""


@record(frozen=True, kw_only=True)
class LockedDirectories(Message, op="locked directories", by="the keeper"):
    """The guest has locked or unlocked directories of home's, which excludes nobody on other nodes."""

    is_exclusive: dict[int, bool]
    """The kind of each lock, by the low 32 bits of its directory's inode number."""
    repeats: bool
    """Whether it has taken more than one such lock on this host."""


@record(frozen=True, kw_only=True)
class AbstractNames(Message, op="abstract names", by="the keeper"):
    """The abstract unix socket names that the guest has bound on its host; sent when the set changes."""

    names: list[tuple[bytes, int]]
    """Each name, and the type of its socket."""


@record(frozen=True, kw_only=True)
class Notice(Message, op="notice", by="the keeper"):
    """Something that the guest's user must know; it becomes an event of this ``kind``."""

    kind: str
    text: str
    unreliable: bool = False
    """Whether the guest's result is in doubt, so that it must not exit with status 0."""
    prints: bool = False
    """Whether the text is also printed on the guest's standard error when it exits, as it always is with ``unreliable``."""


@record(frozen=True, kw_only=True)
class Lost(Message, op="lost", by="the keeper"):
    """The guest is lost."""

    why: str


@record(frozen=True, kw_only=True)
class Memory(Message, op="memory", by="the keeper"):
    """Post-copy is complete: the new host has all memory or, if the previous host sends this, that host holds none any more."""

    bytes: int = 0
    """Bytes that were sent after the pause."""
    faults: int | None = None
    """Page faults on which the guest waited. Only the current host sends this and the following fields."""
    fault_p50_us: int | None = None
    """The median latency of those faults, in microseconds."""
    demanded: int | None = None
    """Pages that were fetched on demand."""
    zeros: int | None = None
    """Zero pages, which were sent without contents."""
    stored: int | None = None
    """Bytes that were sent before the pause."""


# -- from home ------------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Signal(Message, op="signal", by="the agent"):
    """Deliver to the guest a signal that its deputy received."""

    sig: int
    group: bool = False
    """Whether the signal goes to the guest's whole process group."""
    sender: int = 0
    """The sender's PID at home, by which duplicates are recognized; 0 if the signal has waited."""
    origin: Origin | None = None
    at: float | None = None
    """The reading of home's signal clock, in seconds (:mod:`mig.agent.children.signal_clock`)."""
    serial: int | None = None
    """For SIGSTOP and SIGCONT: see :mod:`mig.agent.stop_reports`."""
    more: bool | None = None
    """Other deputies may report the same signal, until ``no more signals``."""


@record(frozen=True, kw_only=True)
class NoMoreSignals(Message, op="no more signals", by="the agent"):
    """All deputies have reported their signals (:mod:`mig.cell.children.held_pipes`)."""


@record(frozen=True, kw_only=True)
class Kill(Message, op="kill", by="the agent"):
    """Kill the guest."""

    writes_back: bool | None = None
    """Deliver its dirty pages and last output first, as after any other signal. An older keeper discards them."""


@record(frozen=True, kw_only=True)
class MayRun(Message, op="may run", by="the agent"):
    """Grant a checkpointed guest a lease to run. After the lease expires, home may restart the guest elsewhere."""

    until: int
    """The expiry in nanoseconds on the monotonic clock of :class:`Clocks`; used only if ``expires`` is missing."""
    expires: int | None = None
    """The expiry on the keeper's clock: ``sent`` of its last :class:`Ping`, plus the lease's duration."""


@record(frozen=True, kw_only=True)
class AskMayRun(Message, op="ask may run", by="the keeper", answered=(MayRun,)):
    """Request the first lease for the restored guest after ``go``. Sent only if ``prepare`` had ``leased``."""

    sent: int | None = None
    """The keeper's CLOCK_BOOTTIME, as in :class:`Ping`."""


@record(frozen=True, kw_only=True)
class Foreground(Message, op="foreground", by="the agent"):
    """Whether the guest is in the foreground of its terminal."""

    on: bool


@record(frozen=True, kw_only=True)
class Looked(Message, op="looked", by="the keeper"):
    """The guest as its host sees it."""

    facts: dict[str, Any]
    """``mig.model.ProcessFacts`` with the reasons."""


@record(frozen=True, kw_only=True)
class Look(Message, op="look", by="the agent", answered=(Looked,)):
    """Inspect the guest for obstacles to a move from its current host."""


# -- by what is done with them --------------------------------------------------------------------------------------------------------

NEWS = (
    Ping, AskMayRun, Accepted, Running, Stored, Stats, Speaks, Bound, Stopped, Continued, Shelved, Exit, RootExit, Survivors, Lost,
    Duplicated, IpcObjects, LockedDirectories, AbstractNames, Notice, Memory, departure.Progress, departure.Doubt, departure.Moved,
    departure.Mark, departure.Saved, Sync, AskSynced,
)  # fmt: skip
QUESTIONS = (
    departure.Hold, departure.HoldNetwork, departure.LetFinish, departure.Unhold, departure.Expire, departure.AskReplaced,
    departure.KeepNames, departure.NamesBack, departure.AskLocks, departure.Unlock, departure.Relock, departure.Inherit, departure.Leaves,
    AskClocks, AskEnds, AskRefused, AskBusy, Answer, PortsWanted, PortsUsed, departure.Unsent, departure.AskPackets,
)  # fmt: skip
FROM_AGENT = (
    Elsewhere, Signal, Kill, MayRun, Pong, Foreground, departure.Move, departure.Save, Look, Offer, Mapped, Dying, StandStill, AskBound,
    Network, InUse, Datagram, Unit, Caller, Successor, Print, ConfirmSignals, NoMoreSignals,
)  # fmt: skip
