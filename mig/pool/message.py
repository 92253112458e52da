"""The contents of a gossip datagram, as plain objects. ``wire`` encodes them and knows how much fits into one datagram."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from mig.model import NodeInfo

HELLO, NEWS, PING, ACK, ASK, NACK, REPAIR = range(1, 8)
"""The kinds of message. HELLO requests a reply. PING, ACK, ASK (probe another node for me) and NACK (it did not answer me either) are
probes. REPAIR carries a digest, and NEWS is everything else. An unknown kind is treated as NEWS, so its piggybacked data still counts.
"""

ALIVE, SUSPECT, DEAD, LEFT, STALLED = range(5)
"""The states of a node. STALLED, a suspect whose kernel responds, appears only on the wire. The numbers must never change."""
NAMES = ("alive", "suspect", "dead", "left", "suspect")

ACCEPTING = 1
"""Bit of ``Load.flags``; bits 1 and 2 are the pool state (0 unknown, 1 in, 2 leaving, 3 out), bits 3 to 7 the memory that nothing uses."""
UNUSED_SHIFT, UNUSED_STEPS = 3, 30
"""The encoding of unused memory in ``Load.flags``: 0 is unknown, and n is (n - 1)/30 of the node's memory. That suffices for display and
adds no bytes to a sample.
"""


class Load(NamedTuple):
    """The part of a node's entry that changes each second.  Pressures are PSI's avg10 in per cent, 255 where the kernel has none."""

    load: float = 0.0
    mem_free: int = 0
    guests: int = 0
    flags: int = ACCEPTING
    psi_cpu: int = 255
    psi_mem: int = 255


class Sample(NamedTuple):
    """One load report of node ``id``, with a 16-bit serial ``number``. It is forwarded unchanged."""

    id: int
    number: int
    load: Load


Group = tuple[int, list[Sample]]
"""Samples of one age, in tenths of a second at the moment of sending."""


class Rumor(NamedTuple):
    """A claim by node ``by`` that node ``id`` is in ``state`` in its ``incarnation``."""

    id: int
    incarnation: int
    state: int
    by: int


class Digest(NamedTuple):
    """Sums over the members of buckets ``first``, ``first + 1``, ...; a member's bucket is its id modulo ``buckets``."""

    buckets: int
    first: int
    sums: tuple[int, ...]


@dataclass(slots=True)
class Message:
    """One gossip datagram. ``sender`` is the authenticated ID of the sending node."""

    kind: int
    sender: int = 0
    number: int = 0  # of a probe
    subject: int = 0  # whom to probe, or who did not answer
    urgent: bool = False  # pass on at once what is news to you
    rumors: list[Rumor] = field(default_factory=list)
    loads: list[Group] = field(default_factory=list)
    records: list[NodeInfo] = field(default_factory=list)
    wants: list[int] = field(default_factory=list)  # send me the records of these
    digest: Digest | None = None
