"""Memory that goes before the freeze: what the page source asks of whoever tracks writes, and the tracker that does nothing.

It runs in the page source's process (:mod:`mig.memory.source_main`), in a thread of its own, blocking.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from mig.memory.frames import Range
from mig.memory.source.fingerprints import Fingerprints


@dataclass(frozen=True)
class Process:
    """One process of the tree: its place in the layout, its pid as this node sees it, and the ranges that will be hidden from CRIU."""

    index: int
    pid: int
    ranges: list[tuple[int, int]] = field(default_factory=list)


class Carried(NamedTuple):
    """What was sent, in bytes on the wire and of memory, and all that the store has of these ranges as it was read."""

    wire: int
    bytes: int
    there: list[tuple[int, int]]


class Sink(Protocol):
    """The push connection, for pages that go into the destination's store."""

    def store(self, index: int, addr: int, contents: memoryview) -> int:
        """Send the contents of some pages, packed if that pays; blocking; returns bytes on the wire.  Raises ``OSError``."""

    def carry(self, known: Fingerprints, pid: int, index: int, ranges: Sequence[tuple[int, int]]) -> Carried | None:
        """Read these ranges of process ``pid`` and send what is neither known nor zero, at once; blocking.

        None: it is to be read, looked at and stored one by one.  Raises ``OSError``.
        """


@dataclass(frozen=True)
class Rounds:
    """What pre-copying came to: rounds, bytes on the wire, bytes of memory."""

    rounds: int = 0
    wire: int = 0
    bytes: int = 0


class Tracker(Protocol):
    """One move's pre-copy.  ``known``: what the store has got; ``why``: what was left out."""

    known: Fingerprints
    why: str

    def rounds(self) -> Rounds:
        """Send pages while the processes run, until another round does not pay or :meth:`stop` was called."""

    def stop(self) -> None:
        """End :meth:`rounds` soon; from another thread."""

    def current(self, processes: Sequence[Process]) -> list[Range]:
        """The processes stand frozen: of their ranges (which may differ from those at the start) what the store has as it is now."""

    def behind(self) -> list[Process]:
        """The processes stand frozen: those whose writes are seen, with the pages that the store lacks, which are watched from now on."""

    def unwritten(self, p: Process) -> list[tuple[int, int]]:
        """The pages of its ranges that are known to be as at the last look for writes, which may be that of :meth:`behind`."""

    def stored(self, index: int) -> list[tuple[int, int]]:
        """The pages of a process that the store has as they were at the last look for writes."""

    def hot(self) -> list[Range]:
        """What was written last, the hottest first: it is pushed first."""

    def last(self) -> int:
        """Bytes that were found written last, and were not sent since."""

    def close(self) -> None:
        """Stop tracking; after the move (it costs 20-39 ms/GiB).  Idempotent."""


class NoTracking:
    """No pre-copy: everything is fetched after the resume."""

    def __init__(self, why: str = "", known: Fingerprints | None = None) -> None:
        self.why = why
        self.known = known or Fingerprints()

    def rounds(self) -> Rounds:
        """Nothing is sent."""
        return Rounds()

    def stop(self) -> None:
        """Nothing to stop."""

    def current(self, processes: Sequence[Process]) -> list[Range]:
        """The store is empty."""
        return []

    def behind(self) -> list[Process]:
        """Nobody's writes are seen."""
        return []

    def unwritten(self, p: Process) -> list[tuple[int, int]]:
        """Not known."""
        return []

    def stored(self, index: int) -> list[tuple[int, int]]:
        """The store is empty."""
        return []

    def hot(self) -> list[Range]:
        """Not known."""
        return []

    def last(self) -> int:
        """Not known."""
        return 0

    def close(self) -> None:
        """Nothing to close."""
