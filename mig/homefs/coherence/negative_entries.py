"""Negative dentries: the host's kernel itself remembers the names that are missing in the system's directories.

More than half of a compiler's requests search for those.  Invalidating a negative dentry takes its directory's lock, so replies could not
wait for that.  The directory is leased instead: if it changes, everything that could tell the guest waits until the lease has expired.

The kernel starts a dentry's timeout when the caller of the lookup runs again, which may be after the lease.  So a new name is also
invalidated.  That caller holds the directory's lock, and the invalidation therefore follows it.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable, Iterable

from mig.homefs import protocol as p
from mig.homefs.coherence.cached_entries import ARRIVED_S
from mig.homefs.node import Node, version

QUIET_S = 600.0
"""Seconds for which a directory must have been unchanged, and for which no lease is granted after one has made the guest wait."""
_SYSTEM = re.compile(r"/(usr|opt|s?bin|lib\w*)(/|$)")
_OTHERS_WRITE, _ALL_SEARCH = 0o022, 0o111


class NegativeLeases:
    """The leases of one mount.  ``hold`` keeps input and data from the guest until a monotonic time."""

    def __init__(self, hold: Callable[[float], None]) -> None:
        self._hold = hold
        self.stale_until = -QUIET_S
        """Until when (monotonic) the host may have a negative dentry that is wrong."""
        self._added: list[tuple[int, bytes]] = []
        self._lock = threading.Lock()

    def grant(self, directory: Node, path: str) -> bool:
        """Lease ``directory`` if only root can change it, and rarely does.  The caller must check afterwards that its name is missing."""
        mode, owner, _ = directory.passable
        if owner or mode & (_OTHERS_WRITE | _ALL_SEARCH) != _ALL_SEARCH or not directory.stable or not _SYSTEM.match(path):
            return False
        now, st = time.monotonic(), os.stat(directory.fd)
        if now < self.stale_until + QUIET_S or time.time() - st.st_mtime < QUIET_S:
            return False
        if directory.negative_until < now:
            directory.leased = version(st)
        directory.negative_until = now + p.MISSING_S + ARRIVED_S
        return True

    def break_leases(self, nodes: Iterable[Node | None]) -> None:
        """Hold the guest until the leases of ``nodes`` have expired, because their names, permissions or paths have changed."""
        until = max((node.negative_until for node in nodes if node is not None), default=0.0)
        if until > max(self.stale_until, time.monotonic()):
            self.stale_until = until
            self._hold(until)

    def note_added(self, directory: Node, name: bytes) -> None:
        """Record a new name in a directory that has ever been leased."""
        with self._lock:
            self._added.append((directory.id, name))

    def take_added(self) -> list[tuple[int, bytes]]:
        """Return and forget those names, each with its directory's node id."""
        with self._lock:
            added, self._added = self._added, []
        return added


def may_have_changed(directory: Node, st: os.stat_result | None) -> bool:
    """Return whether a leased directory, whose events may have been lost, differs from what it was."""
    return st is None or version(st) != directory.leased
