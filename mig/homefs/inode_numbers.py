"""Inode numbers as a guest's host shows them.

A guest's root is one file system, but home's files may lie on several with overlapping inode numbers.  Programs and CRIU identify a file
by device and inode: given two files with the same pair, CRIU would dump one and restore it in place of both.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

_ABOVE = 32
"""Number of low bits that are taken unchanged from home's inode number; file systems seldom use more."""

_NEW = 1 << 60
"""Offset for the inode numbers of files created in a replica of home's tree, which could otherwise collide with home's."""

_VIRTUAL = 1 << 59
"""Offset for the files below /sys and the synthetic ones.  Their small numbers would otherwise displace those of stored files."""


class InodeNumbers:
    """The allocator of unique inode numbers for the files that one host has looked up."""

    def __init__(self) -> None:
        self._taken: set[int] = set()
        self.origins: Mapping[tuple[int, int], tuple[int, int]] = {}
        """Maps each file in a replica of home's tree to its key at home, which a program that has it open may remember (SQLite does)."""

    def allocate(self, key: tuple[int, int], *, is_virtual: bool = False) -> int:
        """Allocate the inode number to show for the file ``key``: home's own, unless that is already in use or the file is virtual."""
        device, number = self.origins.get(key, key)
        if self.origins and key not in self.origins:
            number += _NEW
        number = (number + _VIRTUAL * is_virtual) % (1 << 64)
        while number in self._taken:
            number = (number + (os.minor(device) + 1 << _ABOVE)) % (1 << 64)
        self._taken.add(number)
        return number

    def free(self, number: int) -> None:
        """Release the inode number of a file that the host has forgotten."""
        self._taken.discard(number)


def may_be(shown: int, ours: int) -> bool:
    """Whether a host may show ``shown`` for the inode number ``ours`` of home."""
    return (shown ^ ours) % (1 << _ABOVE) == 0
