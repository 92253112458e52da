"""The wire format for pages, on the two TCP connections (``demand`` and ``push``) from a destination's pager to the page source.

After the TLS handshake, each starts with one :class:`mig.messages.pages.Greeting`. On ``push``, the pager later requests the background
transfer, listing what is still ``missing`` if it has reconnected. Then:

* the pager sends one :data:`REQUEST` record for each faulting page on ``demand``, and finally one ``all`` message on ``push``;
* the source sends frames on both: a :data:`HEAD`, followed by its payload.

Addresses are those in the source process. ``index`` is the process's position in the layout that is sent with the images.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import NamedTuple

PAGE = 4096
HEAD = struct.Struct("<QIHBB")
"""A frame header: address, payload bytes (or pages, if there is no payload), process index, :class:`Kind` and :class:`Codec`."""
REQUEST = struct.Struct("<QHxxxxxx")
"""A request for one page: its address and the process index."""
RAW_LENGTH = struct.Struct("<I")
"""The uncompressed length, which precedes a compressed payload."""
CHUNK = 32 << 10
"""Bytes that are pushed at a time while the guest faults, and so may delay its next pages (0.26 ms at 1 Gbit/s)."""
MAX_PAYLOAD = 1 << 20
"""The maximum size of a frame's payload in bytes, both before and after compression."""
MAX_PAGES = 0xFFFFFFFF


class Kind(IntEnum):
    """What a frame says of its pages."""

    DATA = 1  # their contents: for the process
    STORE = 2  # their contents at some moment: for the page store
    ZERO = 3  # they read as zero (no payload)
    STORED = 4  # what the page store has of them is current (no payload)
    ALL = 5  # everything has been sent (push; no payload)
    DAMAGED = 6  # they cannot be read any more: who touches one gets SIGBUS (no payload; only to a pager that says ``marks``)


class Codec(IntEnum):
    """The compression of a frame's payload."""

    RAW = 0
    LZ4 = 1
    ZSTD = 2


class Range(NamedTuple):
    """Pages ``[start, end)`` of the source process ``process`` (its index)."""

    process: int
    start: int
    end: int


def data(kind: Kind, index: int, addr: int, length: int, codec: Codec = Codec.RAW) -> bytes:
    """Return the header of a frame with ``length`` bytes of payload, including :data:`RAW_LENGTH` if it is compressed."""
    return HEAD.pack(addr, length, index, kind, codec)


def note(kind: Kind, index: int = 0, start: int = 0, end: int = 0) -> bytes:
    """Return the payload-free frames that describe ``[start, end)``: one, unless the range exceeds 16 TiB."""
    out = b""
    while True:
        pages = min((end - start) // PAGE, MAX_PAGES)
        out += HEAD.pack(start, pages, index, kind, Codec.RAW)
        start += pages * PAGE
        if start >= end:
            return out
