"""Inode numbers as a guest's host shows them.

A guest's root is one file system, home's files may lie on several, which use the same numbers.  By device and number programs know whether
two files are one, and so does CRIU: of two with the same it writes down one, which a restore then opens or maps in the place of both.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

_ABOVE = 32
"""Bits that stay home's: file systems seldom number more inodes."""

_NEW = 1 << 60
"""Added to what was made in a copy of home's tree, where a file of home may have had the same number."""


class Numbers:
    """Of the files that one host knows now."""

    def __init__(self) -> None:
        self._taken: set[int] = set()
        self.origins: Mapping[tuple[int, int], tuple[int, int]] = {}
        """By file of a copy of home's tree: what it was at home.  A program that has it open may remember that (SQLite does)."""

    def take(self, key: tuple[int, int]) -> int:
        """The number for the file with these ``st_dev`` and ``st_ino``: home's, unless another file is shown with it."""
        device, number = self.origins.get(key, key)
        if self.origins and key not in self.origins:
            number += _NEW
        while number in self._taken:
            number = (number + (os.minor(device) + 1 << _ABOVE)) % (1 << 64)
        self._taken.add(number)
        return number

    def free(self, number: int) -> None:
        """The host has forgotten the file."""
        self._taken.discard(number)


def may_be(shown: int, ours: int) -> bool:
    """Whether a host may show ``shown`` for the inode number ``ours`` of home."""
    return (shown ^ ours) % (1 << _ABOVE) == 0
