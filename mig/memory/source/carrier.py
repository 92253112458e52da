"""The interface through which a move transfers a process's memory (a *carrier*), and its simplest implementation, the full dump.

A carrier has hooks in each phase of a move: preparation (``prepare``), before the freeze (``precopy``), at the freeze (``frozen``),
around the dump (``dump_options``, ``dumped``), with the images (``lacking``) and after the resume (``serve``). A full dump does nothing
in any of them: all memory is in the images, so the pause grows with its size.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol

from mig.messages.dump_helper import Dumped, Memory
from mig.messages.migration import MemorySource


@dataclass
class Moved:
    """The bytes that a carrier has sent over the network, and its number of pre-copy rounds."""

    bytes: int = 0
    rounds: int = 0


class Carrier(Protocol):
    """The memory transfer strategy of one move. ``mode`` is its mode (:mod:`mig.memory.modes`), and ``why`` the reason for that."""

    mode: str
    why: str

    @property
    def to_the_end(self) -> bool:
        """Whether the destination must have fetched everything before the commit."""

    async def prepare(self) -> MemorySource | None:
        """Start the source's helpers, and return where the destination can fetch memory, if anywhere."""

    async def precopy(self) -> Moved:
        """Send pages while the process runs; returns what was sent."""

    def ahead(self) -> float:
        """Return a progress counter that increases as long as :meth:`precopy` advances."""

    async def frozen(self) -> None:
        """Handle the freeze of the processes, before the dump."""

    def dump_options(self) -> Memory:
        """Return the memory that CRIU must omit from its images, for :meth:`mig.criu.dumper.Dumper.dump`."""

    async def dumped(self, result: Dumped) -> None:
        """Handle the completion of CRIU's dump."""

    def lacking(self) -> list[Any] | None:
        """The memory that the images lack, by process; None: they hold everything."""

    async def serve(self) -> Moved:
        """Serve post-copy until the resumed process at the destination has all its memory."""

    async def close(self) -> None:
        """Free everything on this side; idempotent."""


class FullDump:
    """The carrier that leaves all memory in CRIU's images, which are transferred during the pause."""

    mode = "full"
    to_the_end = False
    """False, because the destination has nothing to fetch beyond the images."""

    def __init__(self, why: str = "") -> None:
        self.why = why

    async def prepare(self) -> None:
        """Start nothing, because a full dump needs no page source."""

    async def precopy(self) -> Moved:
        """Send nothing, because a full dump has no pre-copy."""
        return Moved()

    def ahead(self) -> float:
        """Return a constant, because there is no pre-copy to make progress."""
        return 0.0

    async def frozen(self) -> None:
        """Do nothing at the freeze."""

    def dump_options(self) -> Memory:
        """Let CRIU dump all memory."""
        return Memory()

    async def dumped(self, result: Dumped) -> None:
        """Do nothing after the dump."""

    def lacking(self) -> None:
        """Return None, because the images contain all memory."""

    async def serve(self) -> Moved:
        """Return at once, because the images contained all memory."""
        return Moved()

    async def close(self) -> None:
        """Do nothing, because a full dump holds no resources."""
