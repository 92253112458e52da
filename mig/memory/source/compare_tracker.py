"""Dirty page detection by comparison, for kernels without write tracking (before Linux 6.7) and processes that cannot be tracked.

Each round reads all memory, and sends the pages whose fingerprint differs from the page store's. At the freeze it is unknown whether a
page has changed since it was read, so no stored page counts as current. The page source compares each page again after the resume, and
tells the destination to use its stored copy if they match.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence

from mig.kernel import pagemap
from mig.memory.ranges import join
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.precopy import Process, Sink
from mig.memory.source.precopy_rounds import CannotTrack, PrecopyLoop
from mig.memory.source.reader import Reader, batches
from mig.memory.source.rounds import Policy


class CompareWatch:
    """A watch that finds one process's dirty pages by rereading its memory and comparing fingerprints."""

    def __init__(self, p: Process, known: Fingerprints) -> None:
        """Open the process's pagemap. Raises ``OSError``."""
        self._process, self._known = p, known
        self._pagemap = os.open(f"/proc/{p.pid}/pagemap", os.O_RDONLY | os.O_CLOEXEC)
        self._reader = Reader()
        self._first = True

    def written(self) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """Return ``(data, zero)``: the pages that differ from the page store (at first: all populated pages), and the zero pages."""
        there = [r for start, end in join(self._process.ranges) for r in self.still(start, end)]
        if self._first:
            self._first = False
            return there, []
        data: list[tuple[int, int]] = []
        zero: list[tuple[int, int]] = []
        for batch in batches(there):
            for start, contents in self._reader.read(self._process.pid, batch):
                for part, a, b in self._known.split(self._process.index, start, contents):
                    if part is not Part.SAME:
                        (data if part is Part.SEND else zero).append((start + a, start + b))
        return join(data), zero

    def still(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return all populated pages in ``[start, end)``, because this watch cannot tell which were dirtied since the scan."""
        return list(pagemap.contents(self._pagemap, start, end))

    def close(self) -> None:
        """Close the pagemap; idempotent."""
        if self._pagemap >= 0:
            os.close(self._pagemap)
        self._pagemap = -1


class CompareTracker(PrecopyLoop[CompareWatch]):
    """A pre-copy tracker based on comparison. Raises :class:`mig.memory.source.precopy_rounds.CannotTrack` if no process can be read."""

    def __init__(
        self, processes: Sequence[Process], sink: Sink, policy: Policy, bytes_per_s: float = 0.0, known: Fingerprints | None = None
    ) -> None:
        super().__init__(sink, policy, bytes_per_s, known)
        for p in processes:
            if not p.ranges:
                continue
            try:
                self._add(p, CompareWatch(p, self.known))
            except OSError as e:
                self.why = f"process {p.pid}: {e.strerror}"
        if not self._watches:
            raise CannotTrack(errno.ENOTSUP, self.why or "there is no memory to send")
