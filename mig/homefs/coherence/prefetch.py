"""Lookups and opens that the host's relay sends ahead of the guest, in batches (``mig/relay/prefetch.c``).

The host's kernel may never see the reply.  So a request is served only if its file is the one that the relay expects, and the reply would
make that kernel drop nothing.  An open leaves no handle: it only lets the relay repeat it (:mod:`.host_cache`).
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.cached_metadata import StaleEntryError
from mig.homefs.coherence.host_cache import HostCacheLayer
from mig.homefs.name_operations import component
from mig.homefs.node import Node, version
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request

_MAX_DEPTH = 8


class PrefetchLayer:
    """The layer of a mount's dispatch table that serves prefetches.  ``is_allowed`` tells whether the host may prefetch now."""

    def __init__(self, operations: Operations, host_cache: HostCacheLayer, is_allowed: Callable[[], bool]) -> None:
        self._o, self._host_cache, self._is_allowed = operations, host_cache, is_allowed
        self._lock = threading.Lock()

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        return table | {p.LOOKUP: partial(self._lookup, table[p.LOOKUP]), p.OPEN: partial(self._open, table[p.OPEN])}

    def stop(self) -> None:
        """Wait for the prefetch that is being served, which may outlast its guest, and refuse all others."""
        with self._lock:
            self._is_allowed = lambda: False

    def _lookup(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if r.cache & p.IS_PREFETCH:
            return self._serve(self._find if r.pid else partial(self._miss, inner), r)
        try:
            reply = inner(r)
        except FileNotFoundError:
            self._mark(r, bool(r.unique & p.CACHEABLE))
            raise
        self._mark(r, isinstance(reply, bytes) and _is_plain(self._o.nodes.by_id.get(p.U64.unpack_from(reply)[0])))
        return reply

    def _open(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if r.cache & p.IS_PREFETCH:
            return self._serve(self._host_cache.open_ahead, r)
        reply = inner(r)
        if self._host_cache.opens_ahead and self._o.nodes.get(r.node).has_timestamps:  # or its pages do not outlast a close
            self._mark(r, isinstance(reply, bytes) and p.OPEN_OUT.unpack_from(reply)[1] & ~p.FOPEN_KEEP_CACHE == p.FOPEN_NOFLUSH)
        return reply

    def _mark(self, r: Request, is_repeatable: bool) -> None:
        if is_repeatable and r.cache & p.WOULD_PREFETCH and self._is_allowed():
            r.unique |= p.PREFETCHABLE

    def _serve(self, do: Callable[[Request], bytes | int | Deferred | None], r: Request) -> bytes | int | Deferred:
        with self._lock:
            try:
                if self._is_allowed():
                    self._revive(self._o.nodes.by_id.get(r.node))
                    if (reply := do(r)) is not None:
                        return reply
            except (StaleEntryError, PermissionError):
                pass  # only the guest's own request may restart its lookup, or be retried as root
        raise OSError(errno.EAGAIN, "it cannot be prefetched")

    def _revive(self, node: Node | None, depth: int = _MAX_DEPTH) -> None:
        """Look up a parked node, which the previous guest had from a READDIRPLUS that is yet to come."""
        if node is not None and node.parked and depth:
            self._revive(self._o.nodes.by_id.get(node.parent), depth - 1)
            if (entry := self._entry(node)) is not None:
                self._o.nodes.forget(p.U64.unpack_from(entry)[0], 1)

    def _find(self, r: Request) -> bytes | None:
        node = self._o.nodes.by_id.get(r.pid)
        return self._entry(node) if node is not None and (node.parent, node.name) == (r.node, p.name_at(r.body)) else None

    def _entry(self, node: Node) -> bytes | None:
        """Look up the name of ``node``, if that still leads to it and it is as the host knows it."""
        if not _is_plain(node) or node.handles or (node.dropped and node.attrs_until):
            return None
        st = self._stat(node.parent, node.name)
        if st is None or (st.st_dev, st.st_ino) != node.key or st.st_mode != node.sent_ownership[0]:
            return None
        return self._o.nodes.lookup(node.parent, node.name) if stat.S_ISDIR(st.st_mode) or version(st) == node.sent_version else None

    def _miss(self, inner: Do, r: Request) -> bytes | int | Deferred | None:
        return inner(r) if self._stat(r.node, component(r.body)) is None else None

    def _stat(self, directory: int, name: bytes) -> os.stat_result | None:
        try:
            return os.stat(name, dir_fd=self._o.nodes.directory(directory).fd, follow_symlinks=False)
        except FileNotFoundError:
            return None


def _is_plain(node: Node | None) -> bool:
    """Return whether ``node`` is a file, directory or symbolic link of home's, whose changes are all reported."""
    return node is not None and node.has_stable_name and not node.virtual and not node.lent
