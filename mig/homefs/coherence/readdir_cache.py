"""The directories of installed software (:mod:`.installed`), which a host opens and reads again without a request.

Python lists each directory that it imports from, and glibc opens one of the locale in every process.  The host's relay repeats the OPENDIR
like the OPEN of a code file, and its kernel keeps the names (FOPEN_CACHE_DIR).  A listing that is under way can refill that cache after an
invalidation, so a directory that has changed once is not opened that way again.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.handles import OpenDirectory
from mig.homefs.node import Version, settled, version
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, Request
from mig.homefs.special.home_only import may_precede_lock
from mig.kernel import syscalls

MAX_DIRECTORIES = 4096


class ReaddirCacheLayer:
    """The layer of a mount's dispatch table that lets the host cache directories, while ``is_allowed``.  Thread-safe."""

    def __init__(self, nodes: NodeTable, is_allowed: Callable[[], bool]) -> None:
        self._nodes, self._is_allowed = nodes, is_allowed
        self._versions: dict[int, Version] = {}  # by node, as of its first open

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handler of this layer."""
        return table | {p.OPENDIR: partial(self._opendir, table[p.OPENDIR])}

    def stale(self, number: int) -> list[bytes]:
        """Return the invalidations for a change of a directory's names or attributes."""
        return [stale_file(number)] if number in self._versions else []

    def all_stale(self, but: Collection[int]) -> list[bytes]:
        """Return the invalidations for all directories ``but`` these."""
        nodes = map(self._nodes.by_id.get, self._versions.copy())
        return [stale_file(node.id) for node in nodes if node is not None and not node.parked and node.id not in but]

    def pin(self, number: int) -> OpenDirectory | None:
        """Open a directory that the host has opened by itself.  Returns None if it was never allowed to."""
        if number not in self._versions:
            return None
        node = self._nodes.get(number)
        with syscalls.as_root():  # the guest had the permission when it opened the directory
            fd = os.open(f"/proc/self/fd/{node.fd}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        node.handles += 1
        return OpenDirectory(fd, number, node.key)

    def _opendir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        node = self._nodes.get(r.node)
        if not r.cache & p.WOULD_CACHE or not node.is_installed or may_precede_lock(node, p.OPEN_IN.unpack_from(r.body)[0]):
            return inner(r)
        before = settled(version(os.stat(node.fd)))  # first: the permission check may race a chmod
        if not isinstance(reply := inner(r), bytes):
            return reply
        if before is not None and len(self._versions) < MAX_DIRECTORIES:
            self._versions.setdefault(node.id, before)
        if self._versions.get(node.id) != version(os.stat(node.fd)) or not self._is_allowed():
            return reply
        r.unique |= p.CACHEABLE
        return p.OPEN_OUT.pack(p.OPEN_OUT.unpack(reply)[0], p.FOPEN_CACHE_DIR | p.FOPEN_KEEP_CACHE, 0)
