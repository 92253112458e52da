"""Sets of ports as bit masks: bit ``n`` stands for port ``n``."""

from __future__ import annotations

import re
from collections.abc import Iterable

Range = tuple[int, int]
"""First and last port."""
_RUN = re.compile("1+")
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
    return [(run.start(), run.end() - 1) for run in _RUN.finditer(f"{ports:b}"[::-1])]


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
