"""Read and compress pages on several CPUs, for links that are faster than one CPU can compress."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import NamedTuple

from mig.memory.compression import WORTH, CodecChooser, Compressor
from mig.memory.frames import Codec
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.reader import Reader, batches

MOST = 4
"""The maximum number of compression threads."""


class Piece(NamedTuple):
    """A run of non-zero pages. ``payload`` is empty if the page store already has them; ``seconds`` is the CPU time of compression."""

    start: int
    end: int
    codec: Codec = Codec.RAW
    payload: bytes = b""
    seconds: float = 0.0


class _Tools(threading.local):
    def __init__(self) -> None:
        self.reader, self.packer = Reader(), Compressor()


class CompressorPool:
    """A thread pool that reads and compresses pages. Only one thread at a time may call it."""

    def __init__(self, chooser: CodecChooser) -> None:
        self._chooser = chooser
        self._pool = ThreadPoolExecutor(min(MOST, len(os.sched_getaffinity(0))), "packer")
        self._tools, self._lock = _Tools(), threading.Lock()

    def pieces(self, known: Fingerprints, pid: int, index: int, ranges: Sequence[tuple[int, int]]) -> Iterator[Piece]:
        """Yield these ranges of a process in order, compressed. They are recorded in ``known``, so the caller must send every payload."""
        work = [(batch, self._chooser.next()) for batch in batches(ranges)]
        jobs = [self._pool.submit(self._pack, known, pid, index, *part) for part in work]
        try:
            for job, (_, tried) in zip(jobs, work, strict=True):
                for piece in job.result():
                    if piece.payload and tried != Codec.RAW:
                        self._chooser.codecs[tried].note(piece.end - piece.start, len(piece.payload), piece.seconds)
                    yield piece
        finally:
            wait(jobs)

    def _pack(self, known: Fingerprints, pid: int, index: int, batch: list[tuple[int, int]], codec: Codec) -> list[Piece]:
        out = []
        for start, contents in self._tools.reader.read(pid, batch):
            with self._lock:
                runs = known.split(index, start, contents, keep=True)
            for part, a, b in runs:
                if part is Part.SAME:
                    out.append(Piece(start + a, start + b))
                elif part is Part.SEND:
                    began = time.thread_time()
                    packed = self._tools.packer.pack(contents[a:b], codec)
                    took = time.thread_time() - began
                    how, payload = (codec, packed) if len(packed) < WORTH * (b - a) else (Codec.RAW, contents[a:b])
                    out.append(Piece(start + a, start + b, how, bytes(payload), took))
        return out
