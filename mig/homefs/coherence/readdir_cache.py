"""The directories whose names a host's kernel keeps (FOPEN_CACHE_DIR).

Python lists each directory that it imports from, and glibc opens one of the locale in every process.  For such installed software
(:mod:`.installed`) the host's relay also repeats the OPENDIR, like the OPEN of a code file.

A script may glob in one large directory again and again.  Each OPENDIR of that goes home.  Cached names bring no entries, so a guest that
uses those reads the directory anew before they expire.

A listing that is under way can refill the cache after an invalidation, so a directory that has changed once is not opened that way again.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.early_readdir import FRESH_S
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.handles import HandleTable, OpenDirectory
from mig.homefs.node import Node, Version, settled, version
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, Request
from mig.homefs.special.home_only import may_precede_lock
from mig.kernel import syscalls

MAX_DIRECTORIES = 4096
LARGE = 100
"""The number of names from which a directory that is not installed software is cached.  Fewer come with its open."""


class ReaddirCacheLayer:
    """The layer of a mount's dispatch table that lets the host cache directories, while ``is_allowed``.  Thread-safe."""

    def __init__(self, nodes: NodeTable, handles: HandleTable, changes: DirectoryWatcher, is_allowed: Callable[[], bool]) -> None:
        self._nodes, self._handles, self._changes, self._is_allowed = nodes, handles, changes, is_allowed
        self._read_at: dict[int, float] = {}  # by large directory, when home last listed it (monotonic)
        self._versions: dict[int, Version] = {}  # by node, as of its first open
        self._used: set[int] = set()  # those of them that were opened or read since their last invalidation

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        own = {p.OPENDIR: self._opendir, p.READDIR: self._readdir, p.READDIRPLUS: self._readdir}
        return table | {op: partial(do, table[op]) for op, do in own.items()}

    def stale(self, number: int) -> list[bytes]:
        """Return the invalidations for a change of a directory's names or attributes."""
        try:
            self._used.remove(number)
        except KeyError:
            return []
        return [stale_file(number)]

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

    def _note_use(self, number: int) -> None:
        if number in self._versions:
            self._used.add(number)

    def _readdir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        self._note_use(r.node)
        reply = inner(r)
        self._note_use(r.node)  # the reply may follow an invalidation that was sent meanwhile
        handle, offset, *_ = p.READ_IN.unpack_from(r.body)
        if not offset and len(self._handles.directory(handle).names) >= LARGE:
            if len(self._read_at) >= MAX_DIRECTORIES:
                self._read_at = {}
            self._read_at[r.node] = time.monotonic()
        return reply

    def _is_read_again(self, node: Node) -> bool:
        """Return whether ``node`` is a large directory that the guest has listed before, and whose entries it has or does not use."""
        if (read_at := self._read_at.get(node.id)) is None or not self._changes.reports_all(node.key):
            return False
        return self._nodes.entry_credit.is_spent or time.monotonic() - read_at < FRESH_S

    def _opendir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        node = self._nodes.get(r.node)
        is_worth = node.is_installed or self._is_read_again(node)
        if not r.cache & p.WOULD_CACHE or not is_worth or may_precede_lock(node, p.OPEN_IN.unpack_from(r.body)[0]):
            return inner(r)
        before = settled(version(os.stat(node.fd)))  # first: the permission check may race a chmod
        if not isinstance(reply := inner(r), bytes):
            return reply
        if before is not None and len(self._versions) < MAX_DIRECTORIES:
            self._versions.setdefault(node.id, before)
        self._note_use(node.id)  # first, so that any later change revokes the reply
        if self._versions.get(node.id) != version(os.stat(node.fd)) or not self._is_allowed():
            return reply
        r.unique |= p.CACHEABLE * node.is_installed
        return p.OPEN_OUT.pack(p.OPEN_OUT.unpack(reply)[0], p.FOPEN_CACHE_DIR | p.FOPEN_KEEP_CACHE, 0)
