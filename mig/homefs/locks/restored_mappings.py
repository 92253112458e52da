"""Warn if a close ends a flock or OFD lock that a mapping would have kept.

A mapping holds a reference to its open file description, and so to that description's locks.  CRIU opens the file anew for each mapping,
and the kernel does not tell whether a mapping and a descriptor had the same description before.
"""

from __future__ import annotations

from collections.abc import Callable

from mig.homefs import threads
from mig.homefs.callers import MAY_MAP, AskCaller
from mig.homefs.handles import HandleTable, OpenFile
from mig.homefs.nodes import NodeTable

_EXIT_S = 0.2
"""Seconds within which the RELEASE of a mapping follows that of a descriptor, if their process exits."""


def describe(path: str) -> str:
    """Return the warning for the file ``path``."""
    what = f"it has closed {path} after a move or restart, and so released a lock"
    return f"{what} that its mapping would have kept; other processes may have used that file too early"


def check(handles: HandleTable, nodes: NodeTable, ask: AskCaller, warn: Callable[[str], None], closed: OpenFile) -> None:
    """Call ``warn`` later if a mapping from before the move outlasts ``closed``, whose release frees a lock."""
    others = [f for f in handles.of_node(closed.node) if f is not closed and f.is_restored] if closed.is_restored else []

    def are_open() -> bool:
        return any(f is other for f in handles.of_node(closed.node) for other in others)

    def answered(is_mapped: bool) -> None:
        if is_mapped and are_open():
            warn(describe(nodes.known_path(closed.node)))

    def query() -> None:
        if are_open():
            ask(MAY_MAP, 0, nodes.shown(closed.key), answered)

    if others:
        threads.start("mapping", query, after_s=_EXIT_S)
