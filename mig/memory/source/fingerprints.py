"""Fingerprints of the pages in the destination's page store, so that a page with unchanged contents is not sent again.

Many dirty pages hold what they held before, because reference counts are restored and locks are released. And on kernels without write
tracking (before Linux 6.7), comparison is the only way to find dirty pages.

A fingerprint is a 128-bit hash under the store's secret key (``fingerprints.c``). Two different pages collide with a probability of
2^-95, and collisions cannot be constructed. Each page costs 0.2 µs and 16 bytes of memory (1/256 of its size).
"""

from __future__ import annotations

import ctypes
from enum import Enum

from mig import native
from mig.memory.frames import PAGE


class _Run(ctypes.Structure):
    _fields_ = [(name, ctypes.c_uint32) for name in ("part", "start", "end")]


class Part(Enum):
    """What has to be done about a run of pages."""

    SEND = 1  # the store has something else, or nothing
    SAME = 2  # the store has exactly this
    ZERO = 3  # they hold nothing


SIZE = 16
"""Bytes of a fingerprint."""
BLOCK = 512
"""The number of pages whose fingerprints form one block."""


class Fingerprints:
    """The fingerprint table of one page store. Concurrent lookups are safe, but not while any thread records pages."""

    def __init__(self, key: bytes = b"") -> None:
        """Create an empty table with a new random key, or with the ``key`` of the store to be mirrored. Raises ``ValueError``."""
        self._lib = native.library()
        self.handle = self._lib.known_new()
        """The ``struct known`` pointer for the C library's functions."""
        if not self.handle:
            raise MemoryError
        if key:
            where, size = self._key()
            if len(key) != size:
                raise ValueError(f"a key of {len(key)} bytes")
            ctypes.memmove(where, key, size)

    def _key(self) -> tuple[int, int]:
        size = ctypes.c_size_t()
        return self._lib.known_key(self.handle, ctypes.byref(size)), size.value

    @property
    def key(self) -> bytes:
        """The secret hash key."""
        return ctypes.string_at(*self._key())

    def get(self, index: int, number: int) -> bytes:
        """Return the :data:`BLOCK` fingerprints of process ``index`` from page ``number * BLOCK`` on, with zeros for unknown pages."""
        where = self._lib.known_block(self.handle, index, number, False)
        return ctypes.string_at(where, SIZE * BLOCK) if where else bytes(SIZE * BLOCK)

    def put(self, index: int, number: int, prints: bytes) -> None:
        """Store a block of fingerprints as :meth:`get` returns it. Raises ``ValueError`` on a wrong length."""
        if len(prints) != SIZE * BLOCK:
            raise ValueError(f"{len(prints)} bytes of fingerprints")
        if where := self._lib.known_block(self.handle, index, number, True):
            ctypes.memmove(where, prints, len(prints))

    def __del__(self) -> None:
        if getattr(self, "handle", None):
            self._lib.known_free(self.handle)

    def all(self, index: int) -> dict[int, bytes]:
        """Return all fingerprint blocks of one process, by block number."""
        n = self._lib.known_names(self.handle, None, 0)
        names = (ctypes.c_uint64 * n)()
        self._lib.known_names(self.handle, names, n)
        numbers = sorted(name & (1 << 48) - 1 for name in names if name >> 48 == index)
        return {number: self.get(index, number) for number in numbers}

    def split(self, index: int, addr: int, contents: bytes | memoryview, *, keep: bool = False) -> list[tuple[Part, int, int]]:
        """Classify the pages ``contents`` at ``addr`` of process ``index``. Return runs ``(part, from, to)``, as offsets into
        ``contents``.

        With ``keep``, the pages to send are recorded as being in the store.
        """
        pages = len(contents) // PAGE
        runs = (_Run * pages)()
        n = self._lib.look(self.handle, index, addr, native.address(contents), pages, keep, runs)
        return [(Part(r.part), r.start * PAGE, r.end * PAGE) for r in runs[:n]]

    def compare(self, index: int, addr: int, contents: bytes | memoryview) -> list[bool | None]:
        """Return for each page whether it matches what was sent of it, or None if it was never sent."""
        answers = ctypes.create_string_buffer(len(contents) // PAGE)
        self._lib.compare(self.handle, index, addr, native.address(contents), len(answers), answers)
        return [(False, True, None)[a] for a in answers.raw]
