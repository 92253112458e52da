"""Opens that the host's relay may repeat by cancelling their RELEASE (``mig/relay/reopen.c``) or by withholding it (``idle_handles.c``).

The file then stays open at home, so its contents are as coherent as those of any open file.  What a repeated open skips is the check of
its permissions and of its name.  A change of either invalidates the file's attributes, which ends the handle's delegation.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.file_state import CacheMode
from mig.homefs.handles import OpenFile
from mig.homefs.node import Node
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request
from mig.homefs.special.programs import is_binary

_FLAGS = p.PLAIN_READ | os.O_WRONLY | os.O_APPEND
_IDLE_FLAGS = p.PLAIN_READ | os.O_NOATIME | p.FMODE_EXEC


class ReopenLayer:
    """The layer of a mount's dispatch table that marks such opens, while ``is_allowed``.  It must wrap the layer that delegates them."""

    def __init__(self, operations: Operations, sharing: SharingTracker, changes: DirectoryWatcher, is_allowed: Callable[[], bool]) -> None:
        self._o, self._sharing, self._changes, self._is_allowed = operations, sharing, changes, is_allowed

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        return table | {p.OPEN: partial(self._open, table[p.OPEN]), p.OPENDIR: partial(self._opendir, table[p.OPENDIR])}

    def _opendir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        """Mark the open of a directory whose attributes were recorded before its permissions were checked (:mod:`.early_readdir`)."""
        is_tracked = r.cache & p.WANTS_REOPEN and r.cache & p.WANTS_NAMES and self._is_allowed() and self._o.nodes.attributes_ahead(r.node)
        reply = inner(r)
        is_plain = isinstance(reply, bytes) and r.unique & (p.DELEGATED | p.CACHEABLE) == p.DELEGATED
        if is_tracked and is_plain and r.unique & p.HAS_ATTRIBUTES:
            r.unique |= p.LEASED
        return reply

    def _open(self, inner: Do, r: Request) -> bytes | int | Deferred:
        node, flags = self._o.nodes.by_id.get(r.node), p.OPEN_IN.unpack_from(r.body)[0]
        if node is None or not _is_wanted(r, node, flags):
            return inner(r)
        # A new ACL shows only in the ctime, which the guest's own changes hide.  It does not apply to the owner.
        is_tracked = node.attrs_until and node.has_stable_name and (not node.dropped or node.sent_ownership[1] == r.uid)
        reply = inner(r)
        if not is_tracked or not isinstance(reply, bytes) or r.unique & (p.DELEGATED | p.CACHEABLE) != p.DELEGATED:
            return reply
        f = self._o.handles.file(p.U64.unpack_from(reply)[0])
        self._o.nodes.mark_cached(node.id)  # first, so that a writer at home recalls it
        is_alone = self._sharing.cache_mode(node.key) is CacheMode.ALONE and self._changes.files.is_watched(node.key)
        if r.cache & p.WANTS_IDLE and not self._may_idle(f):
            return reply
        if is_alone and node.attrs_until and not f.generated and not f.salt and self._is_allowed():
            r.unique |= p.LEASED
        return reply

    def _may_idle(self, f: OpenFile) -> bool:
        """Return whether the host may keep the pages of ``f`` for further opens.  Each exec of a binary must look for writers at home."""
        return self._sharing.untouched(f.key) and not (f.flags & p.FMODE_EXEC and is_binary(f.fd))


def _is_wanted(r: Request, node: Node, flags: int) -> bool:
    if r.cache & p.WANTS_IDLE:
        return not flags & ~_IDLE_FLAGS
    is_cacheable = node.is_code and not flags & os.O_ACCMODE  # for that, home must see a second open
    return bool(r.cache & p.WANTS_REOPEN) and not is_cacheable and not flags & ~_FLAGS
