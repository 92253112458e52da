"""Inode numbers as a guest's host shows them.

A guest's root is one file system, but home's files may lie on several with overlapping inode numbers.  Programs and CRIU identify a file
by device and inode: given two files with the same pair, CRIU would dump one and restore it in place of both.

The first file system on which the guest uses a number keeps it for the life of the guest.  So a file has one number on all hosts, and
that number never stands for another file there.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterable, Mapping

from mig.homefs.client.prefetch import is_homes
from mig.kernel import libc, procfs

_ABOVE = 32
"""Number of low bits that are taken unchanged from home's inode number; file systems seldom use more."""

_NEW = 1 << 60
"""Offset for the inode numbers of files created in a replica of home's tree, which could otherwise collide with home's."""

_VIRTUAL = 1 << 59
"""Offset for the files below /sys and the synthetic ones.  Their small numbers would otherwise displace those of stored files."""

_CHUNK = 256
"""The number of consecutive inode numbers that one integer records."""


class NumberOwners:
    """The file system to which each inode number that a guest has seen belongs.  Thread-safe, and shared by all mounts."""

    def __init__(self) -> None:
        self._bits: dict[int, dict[tuple[int, int], int]] = {}  # by chunk, then by owner
        self._lock = threading.Lock()
        self.restored: Mapping[tuple[int, int], tuple[int, int]] = {}
        """A permutation that maps each file which a restart has recreated to its first key.  Programs remember that (SQLite, rm -r)."""
        self.origins: Mapping[tuple[int, int], tuple[int, int]] = {}
        """Maps each file in a replica of home's tree to its key at home."""

    def known_as(self, key: tuple[int, int]) -> tuple[int, int]:
        """Return the key by which the guest knows the file ``key``, unless another file has that number."""
        key = self.restored.get(key, key)
        return self.origins.get(key, (key[0], key[1] + _NEW)) if self.origins else key

    def claim(self, number: int, owner: tuple[int, int]) -> bool:
        """Give ``number`` to ``owner``, a device and the offset of its numbers.  Returns False if it is another's."""
        chunk, bit = number // _CHUNK, 1 << number % _CHUNK
        with self._lock:
            owners = self._bits.setdefault(chunk, {})
            for other, bits in owners.items():
                if bits & bit:
                    return other == owner
            owners[owner] = owners.get(owner, 0) | bit
        return True

    def claim_open_files(self, pids: Iterable[int]) -> bool:
        """Give their numbers to the files that these processes at home have open.  Returns False if one is another's."""
        are_own = True
        for pid, targets in procfs.targets(pids).items():
            for fd in (fd for fd, path in targets.items() if is_homes(path) and not path.startswith("/sys/")):
                with contextlib.suppress(OSError):  # closed meanwhile
                    device, number = libc.identity(f"/proc/{pid}/fd/{fd}")
                    are_own &= self.claim(number, (device, 0))
        return are_own

    def clear(self) -> None:
        """Forget the numbers of a guest that has exited."""
        with self._lock:
            self._bits.clear()


class InodeNumbers:
    """The allocator of unique inode numbers for the files that one host has looked up."""

    def __init__(self, owners: NumberOwners) -> None:
        self._owners = owners
        self._taken: set[int] = set()
        self.known_as = owners.known_as

    def allocate(self, key: tuple[int, int], *, is_virtual: bool = False) -> int:
        """Allocate the inode number to show for the file ``key``: home's own, unless that is another file's or the file is virtual."""
        device, number = self.known_as(key)
        number = first = (number + _VIRTUAL * is_virtual) % (1 << 64)
        while number in self._taken or not self._owners.claim(number, (device, number - first)):
            number = (number + (os.minor(device) + 1 << _ABOVE)) % (1 << 64)
        self._taken.add(number)
        return number

    def claim(self, key: tuple[int, int]) -> None:
        """Record again that the file ``key`` has its own number, after the owners were cleared."""
        self._owners.claim(key[1], (key[0], 0))

    def is_displaced(self, key: tuple[int, int], number: int) -> bool:
        """Return whether the stored file ``key`` has got ``number`` because another file has its own."""
        return number != self.known_as(key)[1]

    def free(self, number: int) -> None:
        """Release the inode number of a file that the host has forgotten."""
        self._taken.discard(number)


def may_be(shown: int, ours: int) -> bool:
    """Whether a host may show ``shown`` for the inode number ``ours`` of home."""
    return (shown ^ ours) % (1 << _ABOVE) == 0
