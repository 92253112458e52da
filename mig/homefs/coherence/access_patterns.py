"""Predicts which files a guest looks up and opens next (:mod:`.file_readahead`).  No I/O; the caller must serialize access."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

FIRST_WINDOW, MAX_WINDOW = 3, 15
"""Numbers of files that are predicted when a scan is detected, and at most."""
BACK_OFF = 64
"""Number of requests in a directory that get no prediction after the host has lost one."""
_MAX_GAP = 16
"""Maximum number of names with other suffixes between two files of a scan."""
_MAX_CREDIT, _HINT, _REFUND = 32.0, 0.25, 1.25


class DirectoryScan:
    """A guest's progress through the regular ``files`` of a directory, which are names with their inode numbers.

    Programs use the directory's own order (tar, grep), that of the names (globs, git) or that of the inodes (cp).  They may skip the files
    with other suffixes.  ``last`` is the name that the guest has asked for last.
    """

    def __init__(self, files: Iterable[tuple[bytes, int]], last: bytes) -> None:
        inodes = dict(files)
        orders = sorted(inodes), list(inodes), sorted(inodes, key=inodes.__getitem__)
        self._orders = [(names, {name: at for at, name in enumerate(names)}) for names in orders]
        self._last, self._window, self._pause = last, 0, 0
        self._passed: dict[bytes, set[int]] = {}  # the names of the last window, with the opcodes that were answered ahead

    def __len__(self) -> int:
        return len(self._orders[0][0])

    def __contains__(self, name: bytes) -> bool:
        return name in self._orders[0][1]

    def predict(self, opcode: int, name: bytes) -> list[bytes] | None:
        """Note a request for ``name``.  Return the files that follow, or None unless it continues a scan."""
        if name in self._passed and opcode not in self._passed[name]:
            return None
        self._pause = BACK_OFF if name in self._passed else max(0, self._pause - 1)
        following = None if self._pause else self._following(name)
        self._last, self._passed = name, {}
        self._window = 0 if following is None else min(MAX_WINDOW, 2 * self._window + 1 if self._window else FIRST_WINDOW)
        return None if following is None else list(itertools.islice(following, self._window))

    def advance(self, name: bytes, answered: Iterable[int]) -> None:
        """Move past a predicted file, for which the requests with these opcodes were ``answered`` ahead."""
        self._last, self._passed[name] = name, set(answered)

    def _following(self, name: bytes) -> Iterator[bytes] | None:
        suffix = _suffix(name)
        for names, positions in self._orders:
            if self._last not in positions or not 0 <= (gap := positions.get(name, -1) - positions[self._last] - 1) <= _MAX_GAP:
                continue
            at = positions[name]
            ahead = names[at + 1 : at + 1 + MAX_WINDOW * _MAX_GAP]
            if not gap:
                return iter(ahead)
            if _suffix(self._last) == suffix and all(_suffix(other) != suffix for other in names[at - gap : at]):
                return (other for other in ahead if _suffix(other) == suffix)
        return None


def _suffix(name: bytes) -> bytes:
    _, dot, suffix = name.rpartition(b".")
    return suffix if dot else b""


@dataclass(slots=True)
class OpenCredit:
    """The number of files that may be opened ahead.  It grows while more than four in five are used, so a guest that only calls stat(2)
    soon gets none.
    """

    request: bytes = b""
    """The body of the guest's last OPEN, which the next is expected to repeat."""
    amount: float = 0.0
    handles: set[int] = field(default_factory=set)
    """Those that were opened ahead, and are not released yet."""

    def earn(self, *, in_scan: bool) -> None:
        """Count an open that could have been made ahead.  One in a scan is stronger evidence than one after a single lookup."""
        self.amount = min(_MAX_CREDIT, self.amount + (1.0 if in_scan else _HINT))

    def release(self, handle: int, *, was_used: bool) -> None:
        """Count the release of any handle."""
        if handle in self.handles:
            self.handles.remove(handle)
            self.amount = min(_MAX_CREDIT, self.amount + _REFUND * was_used)
