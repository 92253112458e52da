"""Names that home has taken away, or given to other files, and that a host may still trust.

A kernel that goes by such a name asks for the file that was there, and home cannot see by which name it came: the same file may be right by
another one.  It is told ESTALE then, upon which Linux begins the way anew and looks up every name on it.  The host forgets the names before
it hears that, or a later way would go wrong where nobody notices.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from mig.homefs.coherence.cached_entries import Name

_MANY = 1024


@dataclass(frozen=True, eq=False, slots=True)
class Gone:
    """What one change at home made wrong."""

    names: tuple[Name, ...]
    nodes: frozenset[int]  # to which they led, and what is below
    until: float  # monotonic: then no host trusts them any more


class Away:
    """The names of one mount; its user keeps threads apart."""

    def __init__(self) -> None:
        self._gone: dict[Gone, None] = {}
        self._nodes = Counter[int]()
        self._prune_at = _MANY
        self._new: list[Gone] = []

    def add(self, names: Iterable[Name], nodes: Iterable[int], until: float) -> None:
        """These names led to these nodes."""
        gone = Gone(tuple(names), frozenset(nodes), until)
        self._gone[gone] = None
        self._new.append(gone)
        self._nodes.update(gone.nodes)
        if len(self._gone) > self._prune_at:
            now = time.monotonic()
            self.settle([g for g in self._gone if g.until < now])
            self._prune_at = max(_MANY, 2 * len(self._gone))

    def leads_to(self, node: int) -> bool:
        """Whether a host may get to this node by such a name."""
        return node in self._nodes

    def all(self) -> list[Gone]:
        """Everything that is not settled."""
        return list(self._gone)

    def new(self) -> list[Gone]:
        """What has come since this was asked last."""
        new, self._new = self._new, []
        return new

    def settle(self, gone: Iterable[Gone]) -> None:
        """No host trusts these names any more."""
        for g in gone:
            if g in self._gone:
                del self._gone[g]
                for node in g.nodes:
                    self._nodes[node] -= 1
                    if not self._nodes[node]:
                        del self._nodes[node]
