"""Keeper to home agent, before the guest runs.

The keeper asks for home's clocks and, at home, for the real descriptors.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages.file_server import Original
from mig.messages.message import Message
from mig.messages.units import Cgroups
from mig.model import Rights
from mig.records import record


@record(frozen=True, kw_only=True)
class Clocks(Message, op="clocks", by="the agent"):
    """What the guest's clocks are to show now, in nanoseconds."""

    monotonic: int
    boottime: int
    ahead: tuple[int, int] = (0, 0)
    """The offsets of the two clocks from home's own."""
    realtime: int = 0
    """Home's wall clock; 0 from an older agent."""


@record(frozen=True, kw_only=True)
class AskClocks(Message, op="clocks?", by="the keeper", answered=(Clocks,)):
    """What time is it at home?"""


@record(frozen=True, kw_only=True)
class Ends(Message, op="ends", by="the agent"):
    """Home's ends of the proxied pipes and terminals, and the credentials that the process had when it left."""

    pid: int
    """The PID of the agent, which has the ends open."""
    fds: dict[int, int]
    """The agent's descriptor for each channel ID."""
    uids: list[int]
    gids: list[int]
    rights: Rights = field(default_factory=Rights)
    cgroups: Cgroups = field(default_factory=Cgroups)
    files: dict[int, int] | None = None
    """The agent's descriptor for each open file whose offset the guest shares with processes at home."""
    semaphores: list[int] | None = None
    """The agent's descriptor for each semaphore in the guest's facts."""
    sandbox: dict[str, Any] | None = None
    """The sandbox that the process had when it left (:class:`mig.model.Sandbox`)."""
    view: list[int] | None = None
    """The agent's descriptors for that sandbox's mount namespace and root directory."""


@record(frozen=True, kw_only=True)
class AskEnds(Message, op="ends?", by="the keeper", answered=(Ends,)):
    """At home only: request the pipes, terminal and credentials with which the guest is restored."""


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the agent"):
    """The files and sockets that the guest may not have."""

    files: list[str]
    sockets: list[str] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class Elsewhere(Message, op="elsewhere", by="the agent"):
    """The guest's copy is about to run, so the guest must never resume on this host, even if the copy's node forgets the move."""


@record(frozen=True, kw_only=True)
class AskRefused(Message, op="refused?", by="the keeper", answered=(Refused,)):
    """At home only: may the guest open these files, as its images would have it?"""

    files: list[Any]
    """Path and kind of access of each."""
    sockets: list[tuple[str, tuple[str, int], tuple[str, int]]] = field(default_factory=list)
    """The sockets to check too: protocol, local and remote endpoint. Port 0 means unconnected."""


@record(frozen=True, kw_only=True)
class Busy(Message, op="busy", by="the agent"):
    """The output channels for which the agent still buffers bytes that no reader has taken."""

    busy: list[int]
    originals: list[Original] = field(default_factory=list)
    """Unlinked files shared with processes at home; the guest must get these originals, not copies."""
    databases: list[str] = field(default_factory=list)
    """SQLite databases to which the guest has a connection that it opened on a host."""


@record(frozen=True, kw_only=True)
class AskBusy(Message, op="busy?", by="the keeper", answered=(Busy,)):
    """At home only: ask which outputs the agent must drain before the guest can write to them directly."""

    unread: dict[int, int] = field(default_factory=dict)
    """The unread bytes in each of the guest's named pipes, by inode, for an agent of an older version."""
    img: str = ""
    """The image directory. The agent takes the data of the named pipes that it has open out of it."""
