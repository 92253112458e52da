"""Memory that several threads read and pack is what it was."""

from __future__ import annotations

import ctypes
import mmap
import os
import random

from mig.memory.compression import CodecChooser, Decompressor
from mig.memory.frames import PAGE, Codec
from mig.memory.source.compressors import CompressorPool
from mig.memory.source.fingerprints import Fingerprints


def test_each_page_comes_once_and_again_when_it_has_changed() -> None:
    chance = random.Random(1)
    kinds = bytes, chance.randbytes, lambda n: chance.randbytes(16) * (n // 16)
    contents = b"".join(chance.choice(kinds)(chance.randint(1, 90) * PAGE) for _ in range(60))
    memory, there = mmap.mmap(-1, len(contents)), bytearray(len(contents))
    memory[:] = contents
    at = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    packers, known = CompressorPool(CodecChooser(free_core=True, limit=1e6)), Fingerprints()

    def sent() -> list:
        pieces = [p for p in packers.pieces(known, os.getpid(), 0, [(at, at + len(memory))]) if p.payload]
        for p in pieces:
            there[p.start - at : p.end - at] = Decompressor().unpack(p.payload, p.codec, p.end - p.start)
        assert there == memory[:]
        return pieces

    assert {p.codec for p in sent()} > {Codec.RAW}
    memory[77 * PAGE] ^= 1
    assert [(p.start - at, p.end - at) for p in sent()] == [(77 * PAGE, 78 * PAGE)]
