"""The source's writer for the destination's page store, which receives pages before the freeze."""

from __future__ import annotations

import ctypes
import os
import time
from collections.abc import Sequence

from mig import native
from mig.memory.frames import PAGE, Kind
from mig.memory.source.compressors import CompressorPool
from mig.memory.source.fingerprints import Fingerprints
from mig.memory.source.precopy import Carried
from mig.memory.source.reader import BATCH
from mig.memory.source.sender import Sender
from mig.trust.direct import Direct


class _Range(ctypes.Structure):
    _fields_ = [("start", ctypes.c_uint64), ("end", ctypes.c_uint64)]


class _Carried(ctypes.Structure):
    _fields_ = [("wire", ctypes.c_uint64), ("bytes", ctypes.c_uint64), ("ranges", ctypes.c_uint32), ("error", ctypes.c_int)]


class Store:
    """The page store as one connection fills it. Knowledge of its contents is valid only for that connection: a broken one may lose
    data.
    """

    def __init__(self, sender: Sender) -> None:
        self.sender = sender
        self._lib = native.library()
        self._buffer = ctypes.create_string_buffer(BATCH)
        self._packers = CompressorPool(sender.chooser)

    def store(self, index: int, addr: int, contents: memoryview) -> int:
        """Send pages to the page store, compressed if worthwhile; return the bytes on the wire."""
        return self.sender.send(Kind.STORE, index, addr, contents)

    def carry(self, known: Fingerprints, pid: int, index: int, ranges: Sequence[tuple[int, int]]) -> Carried | None:
        """Read and send these ranges by a fast path: in C if uncompressed, else on several CPUs. Return None if neither applies."""
        size, line = sum(end - start for start, end in ranges), self.sender.sock
        if not isinstance(line, Direct):
            return None
        if not self.sender.chooser.plain(-(-size // BATCH)):
            return self._packed(known, pid, index, ranges) if size > BATCH else None
        began, done = time.perf_counter(), _Carried()
        there = (_Range * (len(ranges) + size // PAGE // 2 + 1))()
        given = (_Range * len(ranges))(*(_Range(*r) for r in ranges))
        self._lib.carry(line.handle, known.handle, pid, index, given, len(ranges), self._buffer, there, ctypes.byref(done))
        if done.error:
            raise OSError(done.error, os.strerror(done.error))
        self.sender.sent(done.wire, began)
        return Carried(done.wire, done.bytes, [(r.start, r.end) for r in there[: done.ranges]])

    def _packed(self, known: Fingerprints, pid: int, index: int, ranges: Sequence[tuple[int, int]]) -> Carried:
        wire = size = 0
        there = []
        for p in self._packers.pieces(known, pid, index, ranges):
            if p.payload:
                wire += self.sender.packed(Kind.STORE, index, p.start, p.end - p.start, p.codec, p.payload)
                size += p.end - p.start
            there.append((p.start, p.end))
        return Carried(wire, size, there)
