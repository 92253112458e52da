"""The interfaces of pre-copy: what the page source needs from a dirty page tracker, and a tracker that does nothing.

Pre-copy runs in a blocking thread of the page source's process (:mod:`mig.memory.source_main`).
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
    """The result of sending some ranges: bytes on the wire, bytes of memory, and the parts that the page store now has as they were
    read.
    """

    wire: int
    bytes: int
    there: list[tuple[int, int]]


class Sink(Protocol):
    """The push connection, for pages that go into the destination's store."""

    def store(self, index: int, addr: int, contents: memoryview) -> int:
        """Send pages to the page store, compressed if worthwhile; return the bytes on the wire. Blocking. Raises ``OSError``."""

    def carry(self, known: Fingerprints, pid: int, index: int, ranges: Sequence[tuple[int, int]]) -> Carried | None:
        """Read these ranges of process ``pid`` and send the pages that are neither known nor zero, in one fast call. Blocking.

        Returns None if the caller must read, compare and :meth:`store` the pages itself. Raises ``OSError``.
        """


@dataclass(frozen=True)
class Rounds:
    """The statistics of a pre-copy: rounds, bytes on the wire and bytes of memory."""

    rounds: int = 0
    wire: int = 0
    bytes: int = 0


class Tracker(Protocol):
    """The pre-copy of one move. ``known`` has the page store's fingerprints, and ``why`` explains any memory that was skipped."""

    known: Fingerprints
    why: str

    def rounds(self) -> Rounds:
        """Send pages while the processes run, until another round does not pay or :meth:`stop` was called."""

    def stop(self) -> None:
        """Make :meth:`rounds` return soon. Called from another thread."""

    def current(self, processes: Sequence[Process]) -> list[Range]:
        """Return the pages of the frozen processes that are current in the page store. Their ranges may have changed since the start."""

    def behind(self) -> list[Process]:
        """Scan the frozen processes once more, and return each tracked one with the pages that the page store lacks."""

    def unwritten(self, p: Process) -> list[tuple[int, int]]:
        """Return the pages of ``p`` that are known to be clean since the last scan, which may be that of :meth:`behind`."""

    def stored(self, index: int) -> list[tuple[int, int]]:
        """Return the pages of a process that the page store has as they were at the last scan."""

    def hot(self) -> list[Range]:
        """Return the recently dirtied ranges, hottest first, so that they can be pushed first."""

    def last(self) -> int:
        """Return the bytes that the last scan found dirty and that were not sent since."""

    def close(self) -> None:
        """Stop tracking; after the move (it costs 20-39 ms/GiB).  Idempotent."""


class NoTracking:
    """The tracker for moves without pre-copy, in which all memory is fetched after the resume."""

    def __init__(self, why: str = "", known: Fingerprints | None = None) -> None:
        self.why = why
        self.known = known or Fingerprints()

    def rounds(self) -> Rounds:
        """Send no pages, and return empty statistics."""
        return Rounds()

    def stop(self) -> None:
        """Do nothing, because no rounds run."""

    def current(self, processes: Sequence[Process]) -> list[Range]:
        """Return no ranges, because the page store is empty."""
        return []

    def behind(self) -> list[Process]:
        """Return no processes, because none is tracked."""
        return []

    def unwritten(self, p: Process) -> list[tuple[int, int]]:
        """Return no ranges, because no page is known to be clean."""
        return []

    def stored(self, index: int) -> list[tuple[int, int]]:
        """Return no ranges, because the page store is empty."""
        return []

    def hot(self) -> list[Range]:
        """Return no ranges, because dirty pages are not tracked."""
        return []

    def last(self) -> int:
        """Return 0, because dirty pages are not tracked."""
        return 0

    def close(self) -> None:
        """Do nothing, because there is no tracking to stop."""
