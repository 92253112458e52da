"""The rounds of a pre-copy: pages go while the processes run, and whatever was written meanwhile goes again or is left for later.

Runs in the page source's process, blocking.  How it is found out what was written is the business of those who are built on this:
:mod:`mig.memory.source.tracker` asks the kernel, :mod:`mig.memory.source.compare_tracker` reads and compares.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Generic, Protocol, TypeVar

from mig.memory.frames import PAGE, Range
from mig.memory.ranges import PageMap, intersect, join, subtract
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.precopy import Carried, Process, Rounds, Sink
from mig.memory.source.reader import BATCH, Reader, batches
from mig.memory.source.rounds import Bucket, Policy

NEAR = 8
"""Ranges that lie within so many times their size are asked about in one call."""
SAMPLE = 256
"""Pages of those found written that are compared, to know how many of them changed."""
WORTH_READING = 0.02
"""Part of the pages found written that must be wanted for a round: reading and comparing the others costs more than it saves."""
CHANGING = 0.5
"""Part of the pages written again that must have changed for such a page to be taken for one in steady use, which is not sent."""
WIDE = 1 << 20
"""Bytes that are sent at a time."""
LOOK_EVERY, BEHIND, NEWS = 1 << 20, 4 << 20, 0.2
"""After each so many bytes a batch is looked at again, when so many more bytes have had their turn, and counts with this weight."""


class CannotTrack(OSError):
    """Writes cannot be found out here, or not for these processes; nothing was changed."""


class Watch(Protocol):
    """One process's writes.  All methods raise ``ProcessLookupError`` when it has ended."""

    def written(self) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """``(data, zero)``: what may have been written since the last call (at the first: all that is there), and reads as zero."""

    def still(self, start: int, end: int) -> list[tuple[int, int]]:
        """The pages of ``[start, end)`` that it pays to send now: those known to have been written again meanwhile are left out."""

    def close(self) -> None:
        """Stop watching; idempotent."""


log = logging.getLogger(__name__)
W = TypeVar("W", bound=Watch)


class Copier(Generic[W]):
    """Pre-copy of some processes.  ``known``: what the store holds; ``why``: what was left out."""

    def __init__(self, sink: Sink, policy: Policy, bytes_per_s: float = 0.0, known: Fingerprints | None = None) -> None:
        """Who derives fills in the watches and pids by index."""
        self.policy = policy
        self.known = known or Fingerprints()
        self.why = ""
        self._sink = sink
        self._bucket = Bucket(bytes_per_s)
        self._stop = threading.Event()
        self._reader = Reader()
        self._watches: dict[int, W] = {}
        self._pids: dict[int, int] = {}
        self._sent: dict[int, PageMap] = {}  # pages whose contents, read after the last look for writes, are in the store
        self._rounds: list[list[Range]] = []  # what was found written, one list a scan
        self._changing: float | None = None  # part of the pages written again that have changed; None: not known
        self._wire = self._bytes = 0

    def _add(self, p: Process, watch: W) -> None:
        self._watches[p.index], self._pids[p.index], self._sent[p.index] = watch, p.pid, PageMap()

    def rounds(self) -> Rounds:
        """See :meth:`mig.memory.source.precopy.Tracker.rounds`.  Raises ``OSError`` of the connection.

        Sizes, by which rounds are judged, are what was found written and the store has not, which a sample tells; what was written again
        before its turn came is not sent where writing changes pages, and a page that holds what the store has of it never.
        """
        began = time.monotonic()
        while not self._stop.is_set():
            found = self._scan()
            wanted = self._wanted(found)
            written = sum(r.end - r.start for r in found)
            log.info("round %d: %d bytes written, %.0f %% of them wanted", len(self.policy.sent) + 1, written, wanted * 100)
            if not self.policy.wants(round(wanted * written), time.monotonic() - began):
                break
            for index in list(self._watches):
                self._send(index, [(r.start, r.end) for r in found if r.process == index])
        return Rounds(len(self.policy.sent), self._wire, self._bytes)

    def stop(self) -> None:
        """See :meth:`mig.memory.source.precopy.Tracker.stop`."""
        self._stop.set()

    def _scan(self) -> list[Range]:
        found: list[Range] = []
        for index, w in list(self._watches.items()):
            try:
                data, zero = w.written()
            except ProcessLookupError:
                self._ended(index)
                continue
            for start, end in (*data, *zero):
                self._sent[index].drop(start, end)
            found += (Range(index, start, end) for start, end in data)
        self._rounds.append(found)
        return found

    def _wanted(self, found: list[Range]) -> float:
        """The part of the pages found written that the store does not hold as they are."""
        total = sum(r.end - r.start for r in found) // PAGE
        some: dict[int, list[tuple[int, int]]] = {}
        before = taken = 0
        for r in found:
            size = (r.end - r.start) // PAGE
            while taken < SAMPLE and (page := total * taken // SAMPLE - before) < size:
                some.setdefault(r.process, []).append((r.start + page * PAGE, r.start + (page + 1) * PAGE))
                taken += 1
            before += size
        same = [x for index, ranges in some.items() for x in self._compare(index, join(ranges))]
        wanted = 1 - same.count(True) / len(same) if same else 1.0
        return wanted if wanted >= WORTH_READING else 0.0

    def _compare(self, index: int, ranges: list[tuple[int, int]]) -> list[bool | None]:
        """Whether each page that can be read is as it was sent; None: it was not."""
        pid = self._pids[index]
        pieces = (piece for batch in batches(ranges) for piece in self._reader.read(pid, batch))
        return [same for addr, contents in pieces for same in self.known.compare(index, addr, contents)]

    def _ended(self, index: int) -> None:
        """A process of the tree has ended meanwhile: it will not be there when all stand still."""
        self._watches.pop(index).close()

    def _send(self, index: int, ranges: list[tuple[int, int]]) -> None:
        pid, sent = self._pids[index], self._sent[index]
        behind: deque[tuple[int, list[tuple[int, int]]]] = deque()
        at = due = 0
        for batch in batches(ranges, BATCH if self._bucket.bytes_per_s else WIDE):
            if self._stop.is_set():
                return
            try:
                if behind and at > behind[0][0] + BEHIND:
                    self._look_back(index, behind.popleft()[1])
                wanted = batch if self._changing is None or self._changing < CHANGING else self._still(index, batch)
            except ProcessLookupError:
                self._ended(index)
                return
            done = self._sink.carry(self.known, pid, index, wanted) or self._carry(pid, index, wanted)
            for start, end in done.there:
                sent.add(start, end)
            self._wire += done.wire
            self._bytes += done.bytes
            if (delay := self._bucket.delay(done.wire, time.monotonic())) > 0:
                self._stop.wait(delay)
            if at >= due:
                behind.append((at, next(batches(batch))))
                due = at + LOOK_EVERY
            at += sum(end - start for start, end in batch)

    def _carry(self, pid: int, index: int, ranges: list[tuple[int, int]]) -> Carried:
        """As :meth:`mig.memory.source.precopy.Sink.carry`."""
        wire = size = 0
        there = []
        for batch in batches(ranges):
            for start, contents in self._reader.read(pid, batch):
                if self._stop.is_set():
                    break
                for part, a, b in self.known.split(index, start, contents, keep=True):
                    if part is Part.SEND:
                        wire += self._sink.store(index, start + a, contents[a:b])
                        size += b - a
                    if part is not Part.ZERO:
                        there.append((start + a, start + b))
        return Carried(wire, size, there)

    def _look_back(self, index: int, batch: list[tuple[int, int]]) -> None:
        """At what was sent a moment ago and written since: whether writing changes what pages hold here."""
        same = self._compare(index, subtract(batch, self._still(index, batch)))
        yes, no = same.count(True), same.count(False)
        if yes + no:
            now = no / (yes + no)
            self._changing = now if self._changing is None else self._changing + NEWS * (now - self._changing)

    def _still(self, index: int, batch: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Without what was written since the scan: it has to go once more anyway, so that a page in steady use is never sent here."""
        spans = [(batch[0][0], batch[-1][1])] if batch[-1][1] - batch[0][0] <= NEAR * BATCH else batch
        return intersect(batch, [piece for start, end in spans for piece in self._watches[index].still(start, end)])

    def current(self, processes: Sequence[Process]) -> list[Range]:
        """See :meth:`mig.memory.source.precopy.Tracker.current`."""
        return [Range(p.index, a, b) for p in processes for a, b in intersect(self.unwritten(p), self.stored(p.index))]

    def behind(self) -> list[Process]:
        """See :meth:`mig.memory.source.precopy.Tracker.behind`: nobody, where nobody has watched without a gap."""
        return []

    def unwritten(self, p: Process) -> list[tuple[int, int]]:
        """See :meth:`mig.memory.source.precopy.Tracker.unwritten`: nothing, likewise."""
        return []

    def stored(self, index: int) -> list[tuple[int, int]]:
        """See :meth:`mig.memory.source.precopy.Tracker.stored`."""
        return [(piece.start, piece.end) for piece in self._sent.get(index, ())]

    def hot(self) -> list[Range]:
        """See :meth:`mig.memory.source.precopy.Tracker.hot`: the scans after the first, the last one first."""
        return [r for found in reversed(self._rounds[1:]) for r in found]

    def last(self) -> int:
        """See :meth:`mig.memory.source.precopy.Tracker.last`."""
        return sum(r.end - r.start for found in self._rounds[-1:] for r in found)

    def close(self) -> None:
        """See :meth:`mig.memory.source.precopy.Tracker.close`."""
        self._stop.set()
        for w in self._watches.values():
            w.close()
        self._watches.clear()
