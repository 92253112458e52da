"""The outputs of the pool's state machine, which the daemon or the simulator carries out."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from mig.model import NodeInfo
from mig.pool.message import Message

GROUP = ("", 0)
"""Destination of a message to the multicast group."""


class Send(NamedTuple):
    """A message to send: to one address, or to :data:`GROUP`."""

    to: tuple[str, int]
    message: Message


class Changed(NamedTuple):
    """A node's state or boot changed.  ``node`` is its record, without what changes each second; ``before`` is "" if it was unknown."""

    node: NodeInfo
    state: str
    before: str
    rebooted: bool = False


class Knock(NamedTuple):
    """A request to test whether this node's kernel accepts a TCP connection. The result goes to :meth:`mig.pool.pool.Pool.knocked`."""

    node: int
    to: tuple[str, int]


@dataclass
class Actions:
    """The messages to send, state changes to report and nodes to test by TCP after one input."""

    sends: list[Send] = field(default_factory=list)
    changes: list[Changed] = field(default_factory=list)
    knocks: list[Knock] = field(default_factory=list)
    is_readdressed: bool = False
    """Whether the address at which a known node is reached may have changed."""
