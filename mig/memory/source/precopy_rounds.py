"""The rounds of pre-copy: pages are sent while the processes run, and pages dirtied meanwhile are sent again or left for later.

This runs in the page source's process, and blocks. Subclasses supply the dirty page detection: :mod:`mig.memory.source.tracker` asks the
kernel, and :mod:`mig.memory.source.compare_tracker` compares contents.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Sequence
from typing import Protocol

from mig.memory.frames import PAGE, Range
from mig.memory.ranges import PageMap, intersect, join, subtract
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.precopy import Carried, Process, Rounds, Sink
from mig.memory.source.reader import BATCH, Reader, batches
from mig.memory.source.rounds import Policy, TokenBucket

NEAR = 8
"""A batch whose ranges span at most this many times the batch size is scanned with one call."""
SAMPLE = 256
"""The number of dirty pages that are compared to estimate how many really changed."""
WORTH_READING = 0.02
"""The fraction of dirty pages that must have changed to justify a round. Below it, comparing the others costs more than it saves."""
CHANGING = 0.5
"""If at least this fraction of redirtied pages really change, a redirtied page counts as hot and is skipped."""
WIDE = 1 << 20
"""Bytes that are sent at a time."""
LOOK_EVERY, BEHIND, SMOOTHING = 1 << 20, 4 << 20, 0.2
"""One batch in every LOOK_EVERY bytes is rechecked BEHIND bytes later, and enters the moving average with weight SMOOTHING."""


class CannotTrack(OSError):
    """Dirty pages cannot be tracked on this kernel or for these processes. Nothing was changed."""


class Watch(Protocol):
    """The dirty page detection for one process. All methods raise ``ProcessLookupError`` once it has exited."""

    def written(self) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """Return ``(data, zero)``: the pages possibly dirtied since the last call (at first: all populated), split into data and zeros."""

    def still(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the pages of ``[start, end)`` that are worth sending now, omitting those known to be dirty again."""

    def close(self) -> None:
        """Stop watching; idempotent."""


log = logging.getLogger(__name__)


class PrecopyLoop[W: Watch]:
    """The base class of pre-copy trackers. ``known`` has the page store's fingerprints, and ``why`` explains any skipped memory."""

    def __init__(self, sink: Sink, policy: Policy, bytes_per_s: float = 0.0, known: Fingerprints | None = None) -> None:
        """Start without processes; the subclass adds a watch for each."""
        self.policy = policy
        self.known = known or Fingerprints()
        self.why = ""
        self._sink = sink
        self._bucket = TokenBucket(bytes_per_s)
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
        """Send rounds of dirty pages until the policy ends them or :meth:`stop` is called. Raises the connection's ``OSError``.

        The policy judges a round by the dirty bytes that differ from the page store, estimated from a sample. A page that matches the
        store is never sent. A page that is dirtied again before its turn is skipped if such writes usually change contents.
        """
        began = time.monotonic()
        while not self._stop.is_set():
            found = self._scan()
            wanted = self._wanted(found)
            written = sum(r.end - r.start for r in found)
            log.info("round %d: %d bytes dirty, %.0f %% of them needed", len(self.policy.sent) + 1, written, wanted * 100)
            if not self.policy.wants(round(wanted * written), time.monotonic() - began):
                break
            for index in list(self._watches):
                self._send(index, [(r.start, r.end) for r in found if r.process == index])
        return Rounds(len(self.policy.sent), self._wire, self._bytes)

    def stop(self) -> None:
        """Make :meth:`rounds` return soon. Called from another thread."""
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
        """Estimate from a sample which fraction of the dirty pages differs from the page store."""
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
        """Return for each readable page whether it matches what was sent of it, or None if it was never sent."""
        pid = self._pids[index]
        pieces = (piece for batch in batches(ranges) for piece in self._reader.read(pid, batch))
        return [same for addr, contents in pieces for same in self.known.compare(index, addr, contents)]

    def _ended(self, index: int) -> None:
        """Stop watching a process, normally because it has exited and will not be part of the dump."""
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
        """Read, compare and send these ranges in Python, if the sink's fast path declines them."""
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
        """Recheck a recently sent batch, to estimate how often redirtied pages really change."""
        same = self._compare(index, subtract(batch, self._still(index, batch)))
        yes, no = same.count(True), same.count(False)
        if yes + no:
            now = no / (yes + no)
            self._changing = now if self._changing is None else self._changing + SMOOTHING * (now - self._changing)

    def _still(self, index: int, batch: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Remove from ``batch`` the pages dirtied since the scan. They must be sent later anyway, so hot pages are never pre-copied."""
        spans = [(batch[0][0], batch[-1][1])] if batch[-1][1] - batch[0][0] <= NEAR * BATCH else batch
        return intersect(batch, [piece for start, end in spans for piece in self._watches[index].still(start, end)])

    def current(self, processes: Sequence[Process]) -> list[Range]:
        """Return the pages of the frozen processes that are both clean and in the page store."""
        return [Range(p.index, a, b) for p in processes for a, b in intersect(self.unwritten(p), self.stored(p.index))]

    def behind(self) -> list[Process]:
        """Return no processes; only a subclass that tracks writes without gaps knows which pages the store lacks."""
        return []

    def unwritten(self, p: Process) -> list[tuple[int, int]]:
        """Return no ranges; only a subclass that tracks writes without gaps knows which pages are clean."""
        return []

    def stored(self, index: int) -> list[tuple[int, int]]:
        """Return the pages of a process that the page store has as they were at the last scan."""
        return [(piece.start, piece.end) for piece in self._sent.get(index, ())]

    def hot(self) -> list[Range]:
        """Return the dirty ranges of all scans after the first, the latest scan first."""
        return [r for found in reversed(self._rounds[1:]) for r in found]

    def last(self) -> int:
        """Return the bytes that the last scan found dirty."""
        return sum(r.end - r.start for found in self._rounds[-1:] for r in found)

    def close(self) -> None:
        """Stop the rounds and all watches; idempotent."""
        self._stop.set()
        for w in self._watches.values():
            w.close()
        self._watches.clear()
