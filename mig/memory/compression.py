"""Adaptive compression of memory chunks: they are compressed only if that makes the move faster.

The codec is chosen from measurements of the current move: the link's throughput, and each codec's speed and ratio on this process's
memory. For a chunk of ``n`` bytes that compresses at ``v`` bytes/s to ``1/q`` of its size, on a link of ``r`` bytes/s, the time is

    raw         n / r
    compressed  max(n / v, n / (q·r))   if compression and sending overlap, because each has a core
                n / v + n / (q·r)       otherwise

Replies to page faults are never compressed: one page takes 33 µs on a gigabit link, and a thread waits for it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

import lz4.block
import zstandard

from mig.memory.frames import Codec

WORTH = 0.9
"""A chunk is sent raw unless it compresses to less than this fraction, because decompression costs the destination time too."""
ZSTD_LEVEL = 1
SAMPLE_EVERY = 64
"""Chunks between two trials of the unused codecs, which keep the measurements current."""
SMOOTHING = 0.2
"""Weight of a new measurement in the running means."""
WINDOW = 1 << 20
"""Bytes over which the link's throughput is measured: much more than the kernel's socket buffers absorb at once."""
HELD_UP = 0.3
"""The fraction of a measurement window that the sender must spend blocked for the link to count as the bottleneck."""
LIFETIME = 4
"""Windows without that after which the link is measured again with raw chunks. It doubles each time."""


_Buffer = bytes | bytearray | memoryview


class DecompressionError(ValueError):
    """A compressed chunk is corrupt, or does not decompress to its announced length."""


class Compressor:
    """A chunk compressor. It holds compression contexts, so each thread needs its own."""

    def __init__(self) -> None:
        self._zstd = zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_content_size=True, write_checksum=False)

    def pack(self, chunk: bytes | memoryview, codec: Codec) -> bytes | memoryview:
        """Compress a chunk with this codec, even if the result is larger."""
        if codec == Codec.LZ4:
            return bytes(lz4.block.compress(chunk, store_size=False))
        if codec == Codec.ZSTD:
            return self._zstd.compress(chunk)
        return chunk


class Decompressor:
    """A chunk decompressor. Each thread needs its own."""

    def __init__(self) -> None:
        self._zstd = zstandard.ZstdDecompressor()

    def unpack(self, payload: _Buffer, codec: Codec, length: int) -> _Buffer:
        """Decompress a payload to exactly ``length`` bytes, never allocating more. Raises :class:`DecompressionError` otherwise."""
        try:
            if codec == Codec.LZ4:
                out: _Buffer = bytes(lz4.block.decompress(payload, uncompressed_size=length))
            elif codec == Codec.ZSTD:
                if zstandard.get_frame_parameters(payload).content_size != length:
                    raise DecompressionError(f"a chunk of {length} bytes has a header with another size")
                out = self._zstd.decompress(payload, max_output_size=length)
            else:
                out = payload
        except (lz4.block.LZ4BlockError, zstandard.ZstdError) as e:
            raise DecompressionError(f"a chunk cannot be decompressed: {e}") from e
        if len(out) != length:
            raise DecompressionError(f"a chunk of {length} bytes decompresses to {len(out)}")
        return out


@dataclass
class Measured:
    """The moving averages of one codec: its speed in input bytes per second, and its compression ratio."""

    speed: float
    ratio: float
    known: bool = False

    def note(self, size: int, packed: int, seconds: float) -> None:
        """Record that ``size`` bytes were compressed to ``packed`` bytes in ``seconds``."""
        speed, ratio = size / max(seconds, 1e-9), size / max(packed, 1)
        w = SMOOTHING if self.known else 1.0
        self.speed += w * (speed - self.speed)
        self.ratio += w * (ratio - self.ratio)
        self.known = True


class CodecChooser:
    """The policy that picks the codec for each chunk from the measurements that it is given. No I/O."""

    def __init__(self, *, free_core: bool, limit: float = 0.0) -> None:
        """``free_core`` says that an idle core lets compression overlap sending. ``limit`` is in bytes per second; 0 for none."""
        self.free_core = free_core
        self.limit = limit
        self.link = limit
        """The link's measured throughput in bytes per second; 0 while unknown."""
        self.codecs = {Codec.LZ4: Measured(1e9, 2.0), Codec.ZSTD: Measured(5e8, 3.0)}
        self._chunks = self._unconfirmed = 0
        self._lifetime = LIFETIME
        self._bytes, self._waited, self._since = 0, 0.0, -1.0

    def sent(self, size: int, waited: float, now: float) -> None:
        """Record that ``size`` bytes were sent at ``now``, after the sender was blocked for ``waited`` seconds.

        A window in which the sender was blocked shows the link's throughput. Any other window gives only a lower bound, which is no
        reason to compress. Compression itself can keep the link idle, so an estimate expires unless it is confirmed.
        """
        if self._since < 0:
            self._since = now - waited
        self._bytes += size
        self._waited += waited
        took = now - self._since
        if self._bytes < WINDOW or took <= 0:
            return
        rate = self._bytes / took
        self._unconfirmed += 1
        if self._waited >= HELD_UP * took:
            self.link += (0.5 if self.link else 1.0) * (rate - self.link)
            self._unconfirmed = 0
        elif self.link and self._unconfirmed >= self._lifetime:
            self.link, self._lifetime = self.limit, 2 * self._lifetime
        elif self.link:
            self.link += 0.5 * max(0.0, rate - self.link)
        if self.limit:
            self.link = min(self.link, self.limit)
        self._bytes, self._waited, self._since = 0, 0.0, now

    def cost(self, codec: Codec) -> float:
        """Estimate the seconds needed to transfer one byte of memory with this codec."""
        if not self.link:
            return 0.0 if codec == Codec.RAW else 1.0
        if codec == Codec.RAW:
            return 1 / self.link
        m = self.codecs[codec]
        pack, send = 1 / m.speed, 1 / (m.ratio * self.link)
        if m.ratio * WORTH < 1:  # such chunks would be sent as they are, after all that work
            send = 1 / self.link
        return max(pack, send) if self.free_core else pack + send

    def best(self) -> Codec:
        """Return the fastest codec by current measurements, or RAW unless compression saves a tenth."""
        best = min(self.codecs, key=self.cost)
        return best if self.cost(best) < WORTH * self.cost(Codec.RAW) else Codec.RAW

    def plain(self, chunks: int) -> bool:
        """Return whether the next ``chunks`` chunks can all be sent raw; if so, count them as sent."""
        due = self._chunks % SAMPLE_EVERY + chunks >= SAMPLE_EVERY
        if self.link and (due or not all(m.known for m in self.codecs.values()) or self.best() != Codec.RAW):
            return False
        self._chunks += chunks
        return True

    def next(self) -> Codec:
        """Return the codec for the next chunk: the fastest, or occasionally another one in order to measure it."""
        self._chunks += 1
        if not self.link:
            return Codec.RAW
        for codec, m in self.codecs.items():
            if not m.known:
                return codec
        if self._chunks % SAMPLE_EVERY == 0:
            return (Codec.LZ4, Codec.ZSTD)[self._chunks // SAMPLE_EVERY % 2]
        return self.best()


def compress_best(
    packer: Compressor, chooser: CodecChooser, chunk: bytes | memoryview, clock: Callable[[], float] = time.perf_counter
) -> tuple[Codec, bytes | memoryview]:
    """Return the codec and payload to send: the chunk compressed with the chooser's codec, or raw if that saves less than a tenth."""
    codec = chooser.next()
    if codec == Codec.RAW:
        return codec, chunk
    began = clock()
    packed = packer.pack(chunk, codec)
    chooser.codecs[codec].note(len(chunk), len(packed), clock() - began)
    if len(packed) >= WORTH * len(chunk):
        return Codec.RAW, chunk
    return codec, packed
