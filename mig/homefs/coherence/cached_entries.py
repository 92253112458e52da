"""Names that a host was told and may trust for a while, and which of them home has changed since."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field

Name = tuple[int, bytes]
"""The node of the directory, and the name in it."""
ARRIVED_S = 0.5
"""A host trusts a name from when it gets our answer, which is later than when we gave it."""
BUSY_S = 10.0
"""A directory in which home has taken away a name that a host trusted: for as long no name in it is trusted."""


@dataclass(slots=True)
class Granted:
    """The names of one mount.  No I/O, but for the clock; its user keeps threads apart."""

    entry_s: float
    _names: dict[Name, tuple[float, int]] = field(default_factory=dict)  # until (monotonic), node
    _busy: dict[int, float] = field(default_factory=dict)
    _prune_at: int = 4096

    def grant(self, name: Name, node: int, now: float) -> bool:
        """The host gets to know what this name leads to; whether it may trust that."""
        if now < self._busy.get(name[0], 0.0):
            self._names.pop(name, None)
            return False
        self._names[name] = now + self.entry_s, node
        if len(self._names) > self._prune_at:
            self._names = {k: v for k, v in self._names.items() if v[0] > now}
            self._prune_at = max(4096, 2 * len(self._names))
        return True

    def node(self, name: Name) -> int:
        """What the host still takes the name for; 0: nothing."""
        until, node = self._names.get(name, (0.0, 0))
        return node if until + ARRIVED_S > time.monotonic() else 0

    def withdraw(self, name: Name) -> tuple[float, int] | None:
        """The host knows that the name is gone, or will hear of it; returns what :meth:`restore` takes."""
        return self._names.pop(name, None)

    def restore(self, name: Name, was: tuple[float, int] | None) -> None:
        """The undo of :meth:`withdraw`."""
        if was is not None:
            self._names[name] = was

    def taken_away(self, name: Name) -> set[int]:
        """Home has given the name to another file, or to none; returns the nodes that a host may take for what is there: the old one, and
        what is below it."""
        _, node = self._names.get(name, (0.0, 0))
        self._busy[name[0]] = time.monotonic() + BUSY_S
        self._names[name] = 0.0, node
        return {node} | self.below(node)

    def below(self, directory: int) -> set[int]:
        """The nodes to which names in the directory, and in those below it, lead."""
        found, new = set[int](), {directory}
        while new := {child for (parent, _), (_, child) in self._names.items() if parent in new} - found:
            found |= new
        return found

    def names(self) -> list[Name]:
        """All that were granted and not withdrawn, trusted or not any more."""
        return list(self._names)

    def names_in(self, directory: int) -> list[Name]:
        """Of these, those in one directory."""
        return [name for name in self._names if name[0] == directory]

    def leads(self) -> dict[Name, int]:
        """Where they lead, as the host knows it."""
        return {name: node for name, (_, node) in self._names.items()}

    def take(self, spared: Callable[[int], bool]) -> dict[Name, float]:
        """The names with the end of the trust in them, which are not granted any more; but for those in directories that are ``spared``."""
        names = {name: until for name, (until, _) in self._names.items() if not spared(name[0])}
        self._names = {name: v for name, v in self._names.items() if name not in names}
        return names
