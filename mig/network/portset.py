"""Sets of ports as bit masks: bit ``n`` stands for port ``n``."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable

Range = tuple[int, int]
"""First and last port."""
_NOT_ZERO = re.compile(rb"[^\0]")
_BITS = [tuple(bit for bit in range(8) if byte >> bit & 1) for byte in range(256)]
ALL = (1 << 65536) - 1


def of(ranges: Iterable[Range]) -> int:
    """The ports of these ranges; a range that is not within 0 to 65535 is ignored."""
    ports = 0
    for first, last in ranges:
        if 0 <= first <= last <= 65535:
            ports |= ((1 << last - first + 1) - 1) << first
    return ports


def of_ports(ports: Iterable[int]) -> int:
    """The set of these ports."""
    bits = bytearray(8192)
    for port in ports:
        bits[port >> 3] |= 1 << (port & 7)
    return int.from_bytes(bits, "little")


def ranges(ports: int) -> list[Range]:
    """The set as ranges, in ascending order."""
    return list(_ranges(ports))


@functools.lru_cache(maxsize=4)  # an agent asks for its lease five times a second
def _ranges(ports: int) -> list[Range]:
    changes = (ports ^ ports << 1).to_bytes(ports.bit_length() // 8 + 1, "little")  # a bit for each port that differs from the one below
    edges = [8 * byte.start() + bit for byte in _NOT_ZERO.finditer(changes) for bit in _BITS[byte[0][0]]]
    return [(first, end - 1) for first, end in zip(edges[::2], edges[1::2], strict=True)]


def longest(ports: int, most: int) -> list[Range]:
    """The ``most`` longest ranges of the set, longest first."""
    return sorted(ranges(ports), key=lambda r: r[0] - r[1])[:most]


def take(ports: int, count: int, most_ranges: int) -> int:
    """At most ``count`` ports of the set, from its longest ranges."""
    taken = []
    for first, last in longest(ports, max(0, most_ranges)):
        if count > 0:
            taken.append((first, min(last, first + count - 1)))
            count -= last - first + 1
    return of(taken)
