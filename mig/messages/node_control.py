"""Tools to omdiscd, for root: the node's place in the pool, its settings, and invitations.

These requests go to the control socket like those of :mod:`mig.messages.control`.
"""

from __future__ import annotations

from typing import NotRequired, TypedDict

from mig.messages.message import Message
from mig.messages.rows import InvitationRow
from mig.records import record


class Blocked(TypedDict):
    """The empty reply to ``block``."""


@record(frozen=True, kw_only=True)
class Block(Message, op="block", by="a tool", answered=(Blocked,)):
    """Stop accepting new guests on a node."""

    node: str = ""
    """The node's name, ID or address; empty for this node."""


class Opened(TypedDict):
    """The reply to ``noblock``."""

    accepting: bool
    """Whether the node accepts guests now."""
    why_not: str
    """Why the owner's use of the node still keeps guests out."""


@record(frozen=True, kw_only=True)
class Noblock(Message, op="noblock", by="a tool", answered=(Opened,)):
    """Lift the administrator's block on new guests."""

    node: str = ""
    """The node's name, ID or address; empty for this node."""


class Gone(TypedDict):
    """A progress item before the reply to ``expel``: the outcome for one guest. ``left`` counts the guests that remain."""

    pid: int
    comm: str
    home: str
    here: int
    """The guest's PID on this node."""
    outcome: str
    """``arrived``, ``stored``, or ``frozen`` if no node could take the guest."""
    to: NotRequired[str]
    """The node to which the guest moved."""
    reasons: NotRequired[list[str]]
    """Why the guest could not move."""


_From = TypedDict("_From", {"from": str})


class CameHome(_From):
    """A progress item before the reply to ``bring``: the outcome for one guest. ``left`` counts the guests that remain."""

    pid: int
    comm: str
    outcome: str
    """``arrived``, ``stays``, or ``ended`` if the guest exited or came home for another reason."""
    reasons: NotRequired[list[str]]
    """Why the guest stays on its host."""


class Left(TypedDict):
    """The reply to ``expel`` and ``bring``."""

    moved: int
    """The number of guests that moved."""


@record(frozen=True, kw_only=True)
class Expel(Message, op="expel", by="a tool", answered=(Gone, Left)):
    """Block the node, and send all guests away."""

    node: str = ""
    """The node's name, ID or address; empty for this node."""
    fast: bool = False
    """Whether to send all guests home at once."""


@record(frozen=True, kw_only=True)
class ExpelFor(Message, op="expel for", by="a tool", answered=(Gone, Left)):
    """Set a named block on this node, and send all guests away.

    It is not a field of ``expel``, because an older omdiscd would ignore the name and set the administrator's block.
    """

    name: str = ""
    fast: bool = False
    """Whether to send all guests home at once."""
    grace_s: float = 0.0
    """If not 0, the reply waits at most this long for guests that use little memory."""


@record(frozen=True, kw_only=True)
class NoblockFor(Message, op="noblock for", by="a tool", answered=(Opened,)):
    """Lift a named block of this node."""

    name: str = ""


@record(frozen=True, kw_only=True)
class Bring(Message, op="bring", by="a tool", answered=(CameHome, Left)):
    """Bring back all guests whose home is this node."""


class Speed(TypedDict):
    """The reply to ``setspeed``."""

    speed: float


@record(frozen=True, kw_only=True)
class SetSpeed(Message, op="setspeed", by="a tool", answered=(Speed,)):
    """Override the node's speed until the next boot."""

    speed: float
    """Relative to a standard CPU; 0: as configured or measured."""


class Switched(TypedDict):
    """The reply to ``switch``."""

    switches: list[str]
    """The switches that are turned on."""


@record(frozen=True, kw_only=True)
class Switch(Message, op="switch", by="a tool", answered=(Switched,)):
    """Turn one of this node's openMosix switches on or off."""

    name: str = ""
    """``stay``, ``lstay`` or ``quiet``."""
    on: bool = False


class Reloaded(TypedDict):
    """The reply to ``reload``."""

    said: list[str]
    """The settings that have changed, and those that need a restart."""


@record(frozen=True, kw_only=True)
class Reload(Message, op="reload", by="a tool", answered=(Reloaded,)):
    """Read the configuration and the keys again."""


# -- invitations, for root ------------------------------------------------------------------------------------------------------------


class Invited(TypedDict):
    """The reply to ``invite``."""

    token: str
    """The token with which the other machine joins."""
    name: str
    """The invitation's name."""
    addr: str
    others: list[str]
    """Other addresses of this node."""
    port: int


@record(frozen=True, kw_only=True)
class Invite(Message, op="invite", by="a tool", answered=(Invited,)):
    """Invite machines into the pool."""

    seconds: int
    """Seconds for which the invitation is valid."""
    uses: int
    """The number of machines that may use the invitation; 0 for any number."""


class Invitations(TypedDict):
    """The reply to ``invitations``."""

    invitations: list[InvitationRow]


@record(frozen=True, kw_only=True)
class AskInvitations(Message, op="invitations", by="a tool", answered=(Invitations,)):
    """List this node's invitations."""


class Withdrawn(TypedDict):
    """The reply to ``withdraw``."""

    withdrawn: list[str]
    """The names of the invitations that were revoked."""


@record(frozen=True, kw_only=True)
class Withdraw(Message, op="withdraw", by="a tool", answered=(Withdrawn,)):
    """Revoke invitations."""

    name: str = ""
    """The only invitation to revoke; empty for all."""
