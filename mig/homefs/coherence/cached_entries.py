"""The directory entries (dentries) that a host was allowed to cache, and their expiry times."""

from __future__ import annotations

import time
import unicodedata
from collections.abc import Callable
from dataclasses import dataclass, field

Name = tuple[int, bytes]
"""A directory entry: the directory's node id and the name."""
ARRIVED_S = 0.5
"""Seconds allowed for a reply to reach the host, whose cache timeout starts only then."""
BUSY_S = 10.0
"""Seconds for which a directory's entries are uncacheable after home has changed one that a host had cached."""


def _fold(name: bytes) -> bytes:
    """Return a form that is the same for all spellings of ``name`` in a directory that ignores case."""
    if name.isascii():
        return name.lower()
    return unicodedata.normalize("NFKD", name.decode(errors="replace").upper().casefold()).encode()


@dataclass(slots=True)
class CachedEntries:
    """The entries that the host of one mount may have cached.  Does no I/O; the caller must serialize access."""

    _names: dict[Name, tuple[float, int]] = field(default_factory=dict)  # until (monotonic), node
    _by_directory: dict[int, set[Name]] = field(default_factory=dict)
    _spellings: dict[Name, set[bytes]] = field(default_factory=dict)  # by folded name: the recorded names that differ from it
    _busy: dict[int, float] = field(default_factory=dict)
    _prune_at: int = 4096

    def grant(self, name: Name, node: int, now: float, timeout_s: float) -> float:
        """Record that the entry ``name`` is being sent to the host, and return the seconds for which the host may cache it."""
        if now < self._busy.get(name[0], 0.0):
            if self.node(name) != node:  # else the earlier grant stands: the host's kernel may never see the reply to a prefetch
                self.withdraw(name)
            return 0.0
        self.restore(name, (max(now + timeout_s, self._names.get(name, (0.0, 0))[0]), node))
        if len(self._names) > self._prune_at:
            for expired in [k for k, v in self._names.items() if v[0] + ARRIVED_S <= now]:
                self.withdraw(expired)
            self._prune_at = max(4096, 2 * len(self._names))
        return timeout_s

    def node(self, name: Name, at: float = 0.0) -> int:
        """Return the node that the host may still have cached for ``name``, now or ``at`` a later monotonic time; else 0."""
        until, node = self._names.get(name, (0.0, 0))
        return node if until + ARRIVED_S > (at or time.monotonic()) else 0

    def recorded(self, name: Name) -> int:
        """Return the node of ``name`` unless that is stale, or 0.  It may have timed out."""
        until, node = self._names.get(name, (0.0, 0))
        return node if until else 0

    def withdraw(self, name: Name) -> tuple[float, int] | None:
        """Remove ``name``, which the host knows or will learn to be gone.  Returns the record for :meth:`restore`."""
        if (was := self._names.pop(name, None)) is not None:
            (siblings := self._by_directory[name[0]]).remove(name)
            if not siblings:
                del self._by_directory[name[0]]
            if (folded := _fold(name[1])) != name[1]:
                (spellings := self._spellings[name[0], folded]).remove(name[1])
                if not spellings:
                    del self._spellings[name[0], folded]
        return was

    def restore(self, name: Name, was: tuple[float, int] | None) -> None:
        """Set the record of ``name`` to a result of :meth:`withdraw`, even in a directory whose entries are uncacheable."""
        if was is None:
            self.withdraw(name)
        else:
            if name not in self._names:
                self._by_directory.setdefault(name[0], set()).add(name)
                if (folded := _fold(name[1])) != name[1]:
                    self._spellings.setdefault((name[0], folded), set()).add(name[1])
            self._names[name] = was

    def other_spellings(self, directory: int, name: bytes) -> list[bytes]:
        """Return the recorded names that are the same entry as ``name`` if ``directory`` ignores case."""
        if (folded := (directory, _fold(name))) not in self._spellings and folded[1] == name:
            return []
        found = list(self._spellings.get(folded, ()))
        return [other for other in found + [folded[1]] * (folded in self._names) if other != name]

    def mark_stale(self, name: Name) -> set[int]:
        """Record that home has removed or replaced ``name``.  Returns the old node and its descendants, which the host may still reach
        through it.
        """
        _, node = self._names.get(name, (0.0, 0))
        self._busy[name[0]] = time.monotonic() + BUSY_S
        self.restore(name, (0.0, node))
        return {node} | self.below(node)

    def below(self, directory: int) -> set[int]:
        """Return the nodes of all recorded entries in ``directory`` and its subdirectories."""
        found, new = set[int](), {directory}
        while new := {self._names[name][1] for parent in new for name in self._by_directory.get(parent, ())} - found:
            found |= new
        return found

    def names(self) -> list[Name]:
        """Return all recorded entries, including expired ones."""
        return list(self._names)

    def names_in(self, directory: int) -> list[Name]:
        """Return the recorded entries in ``directory``."""
        return list(self._by_directory.get(directory, ()))

    def leads(self) -> dict[Name, int]:
        """Return the node of each recorded entry, as the host knows it."""
        return {name: node for name, (_, node) in self._names.items()}

    def take(self, spared: Callable[[int, int], bool]) -> dict[Name, float]:
        """Remove and return all entries with their expiry times, except those whose directory and node are ``spared``."""
        names = {name: until for name, (until, node) in self._names.items() if not spared(name[0], node)}
        for name in names:
            self.withdraw(name)
        return names
