"""The rows in omdiscd's replies to tools, which print them as JSON; see :mod:`mig.messages.control`."""

from __future__ import annotations

from typing import TypedDict


class Price(TypedDict):
    """The cost of running a process on a node, estimated from gossip."""

    node: str
    here: bool
    """Whether the process runs on this node."""
    price: float
    """The node's current price."""
    marginal: float
    """The amount that the process adds to the price, or saves by leaving."""
    rate: float
    """Standard CPU seconds per second that each thread of the process would get."""


class Figures(TypedDict, total=False):
    """The balancer's estimates for a candidate move, as docs/economy.md explains them. Times are in seconds."""

    pays: bool
    gain_s: float
    cost_s: float
    send_s: float
    saved: float
    added: float
    held_up: float
    rate_here: float
    rate_there: float
    epsilon: float


class Asked(Figures):
    """The outcome of asking a node to take a process. If no price was computed, ``pays`` is the only figure present."""

    node: str
    short: str
    """The reason, in two or three words."""
    why: str


class Check(TypedDict):
    """One line of ``mosctl doctor``."""

    name: str
    ok: bool | None
    """Whether the check passed; None if the node works with reduced function."""
    text: str
    remedy: str


class Frozen(TypedDict):
    """A guest that is frozen because no node takes it."""

    pid: int
    home: str
    comm: str
    reasons: list[str]


class Login(TypedDict):
    """A user's login session on this machine."""

    user: str
    service: str
    """The PAM service that opened the session."""
    tty: str
    host: str
    """The remote host of the login."""
    pid: int
    console: bool
    """Whether somebody sits at the machine."""
    source: str
    """The source that reported the session."""
    counts: bool
    """Whether the session keeps the node out of the pool."""


class InvitationRow(TypedDict):
    """An invitation into the pool, as ``mosctl invite list --json`` prints it."""

    name: str
    open: bool
    """Whether the invitation can still be used."""
    why_not: str
    left_s: int
    uses: int
    """How many machines may join with it; 0: any number."""
    joined: list[str]
