"""Write-behind: delegations with which the host's relay (``mig/relay/behind.c``) answers writes and closes before home has executed them.
It does the same with the times and mode of a file that the guest has just created.

The relay sends such requests in order, and lets nothing leave the cell until they are done.  They must not fail here, so a file is
delegated for writing only while disk space is reserved for it (:mod:`.space_reserve`).  When the disk or quota is full, the reserve pays
for what was acknowledged, all delegations are revoked, and the guest's next write gets the error.  Any other failure ends the mount before
a later request is executed (:meth:`mig.homefs.mount.Mount.abort`).

While a request that the guest waits for is executed, no acknowledged write is pending.  For delegated locks, see
:meth:`mig.homefs.locks.posix.RecordLocks.delegate`.
"""

from __future__ import annotations

import errno
import os
import resource
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial, update_wrapper

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.blocked_opens import is_late_write
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.coherence.file_state import CacheMode
from mig.homefs.coherence.space_reserve import SpaceReserves, account_of
from mig.homefs.operations import Deferred, Operations, Request

_FULL = (errno.ENOSPC, errno.EDQUOT)
_NEED_SPACE = (p.CREATE, p.MKDIR, p.MKNOD, p.SYMLINK, p.LINK, p.RENAME, p.RENAME2, p.FALLOCATE, p.SETXATTR, p.COPY_FILE_RANGE)


class WriteBehindLayer:
    """The layer of a mount's dispatch table that delegates file handles, and completes the writes that the host has acknowledged.

    ``is_allowed`` tells whether the mount may have delegations now, and ``is_bound`` whether a handle shares its offset with home.
    """

    def __init__(
        self, operations: Operations, sharing: SharingTracker, is_allowed: Callable[[], bool], is_bound: Callable[[int], bool]
    ) -> None:
        self._o, self._sharing, self._is_allowed, self._is_bound = operations, sharing, is_allowed, is_bound
        self._reserves = SpaceReserves()
        self.is_wanted = False
        """Whether the host has ever asked for the delegation of a handle."""
        self._lock = threading.Lock()
        self._has_size_limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0] != resource.RLIM_INFINITY

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        table = table | {op: partial(self._retry_if_full, table[op]) for op in _NEED_SPACE}
        table |= {op: partial(self._open, table[op], p.ENTRY_SIZE * (op == p.CREATE)) for op in (p.OPEN, p.OPENDIR, p.CREATE)}
        table |= {p.CREATE: partial(self._create, table[p.CREATE]), p.SETATTR: partial(self._set_attributes, table[p.SETATTR])}
        return table | {p.WRITE: update_wrapper(partial(self._write, table[p.WRITE]), table[p.WRITE]), p.SYNC: lambda r: b""}

    def close(self) -> None:
        """Free the reserved space."""
        with self._lock:
            self._reserves.release()

    # -- delegating --------------------------------------------------------------------------------------------------------------------

    def _open(self, inner: Do, handle_at: int, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        if r.cache & p.WANTS_DELEGATION and isinstance(reply, bytes):
            self._delegate(r, p.U64.unpack_from(reply, handle_at)[0])
        return reply

    def _create(self, inner: Do, r: Request) -> bytes | int | Deferred:
        """Mark the reply if the host may also change the times and mode of the file, which it can have no other way to reach."""
        reply = inner(r)
        if r.unique & p.DELEGATED and p.CREATE_IN.unpack_from(r.body)[0] & os.O_ACCMODE == os.O_WRONLY:
            node = self._o.nodes.get(r.node)
            mode, _, _, links = node.sent_ownership
            if node.lookups == node.handles == links == 1 and not mode & 0o7000 and node.attrs_until:  # then a chown at home recalls it
                r.unique |= p.CACHEABLE
        return reply

    def _delegate(self, r: Request, handle: int, *, widen: bool = False) -> None:
        """Mark the reply to ``r`` if the host may close ``handle`` by itself, and write to it if it is writable.

        ``widen``: also mark it if those writes may use the wide window.
        """
        self.is_wanted = True  # first, so that a concurrent lock request either prevents the delegation or revokes it
        if not self._is_allowed():
            return
        f = self._o.handles.files.get(handle)
        if f is not None and f.flags & os.O_ACCMODE:
            self._o.nodes.mark_cached(f.node)  # first, so that an open at home recalls it
            if f.generated or self._has_size_limit or self._is_bound(handle) or self._sharing.cache_mode(f.key) is not CacheMode.ALONE:
                return
            account = account_of(f.fd)
            with self._lock:
                if account[1] != r.uid or not self._reserves.cover(account, partial(self._top_directory, f.node)):
                    return
                if widen and self._reserves.widen(account):
                    r.unique |= p.CACHEABLE
        r.unique |= p.DELEGATED

    def may_delegate_locks(self, handle: int) -> bool:
        """Return whether no process at home has the file of ``handle`` open, and the next one to open it waits for the host."""
        f = self._o.handles.files.get(handle)
        if f is None or f.flags & os.O_ACCMODE != os.O_RDWR or not self._is_allowed():  # only then are readers at home tracked
            return False
        self._o.nodes.mark_cached(f.node)
        return self._sharing.cache_mode(f.key) is CacheMode.ALONE

    def _top_directory(self, number: int) -> int:
        """Return the highest directory above a file on the same file system.  Inotify would report a reserve in the file's own."""
        nodes = self._o.nodes
        top, seen = nodes.get(nodes.get(number).parent), set()
        while top.id not in seen and (above := nodes.by_id.get(top.parent)) is not None and above.key[0] == top.key[0]:
            seen.add(top.id)  # renames at home can leave a cycle of stale parents
            top = above
        return nodes.get(top.id).fd

    # -- a full disk -------------------------------------------------------------------------------------------------------------------

    def _write(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if not is_late_write(r.cache, r.body):
            return self._write_or_fail(inner, r)
        f = self._o.handles.file(p.U64.unpack_from(r.body)[0])
        self._sharing.blocked.begin_write()
        try:
            return self._complete(inner, r) if r.cache & p.IS_ANSWERED else self._write_or_fail(inner, r)
        finally:
            self._sharing.blocked.end_write(f.key, f.flags)

    def _write_or_fail(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = self._retry_if_full(inner, r)
        handle, _, size = p.READ_IN.unpack_from(r.body)[:3]
        if not isinstance(reply, bytes):
            return reply
        if (done := p.WRITE_OUT.unpack(reply)[0]) == size:
            if r.cache & p.WANTS_DELEGATION:
                self._delegate(r, handle, widen=bool(r.cache & p.WANTS_WIDE_WINDOW))
        elif self._release_space(r) and not self._is_bound(handle):
            try:
                done += _write_once(inner, _rest(r, done))
            except OSError:
                pass  # as on Linux, the reply is a short count and the next write gets the error
            return p.WRITE_OUT.pack(done, 0)
        return reply

    def _complete(self, inner: Do, r: Request) -> bytes:
        """Write all data of a request that the host has acknowledged, if necessary into the reserved space."""
        rest = r
        while size := p.READ_IN.unpack_from(rest.body)[2]:
            try:
                if (done := _write_once(inner, rest)) == size:
                    break
                rest = _rest(rest, done)
            except OSError as e:
                with self._lock:
                    if e.errno not in _FULL or not self._reserves.spend(size):
                        raise
                r.unique |= p.DROP_ALL
        return b""

    def _set_attributes(self, inner: Do, r: Request) -> bytes | int | Deferred:
        try:
            return inner(r)
        except OSError as e:
            with self._lock:
                if not r.cache & p.IS_ANSWERED or e.errno not in _FULL or not self._reserves.spend(0):
                    raise
        r.unique |= p.DROP_ALL
        return inner(r)

    def _retry_if_full(self, inner: Do, r: Request) -> bytes | int | Deferred:
        try:
            return inner(r)
        except OSError as e:
            if e.errno not in _FULL or not self._release_space(r):
                raise
        return inner(r)

    def _release_space(self, r: Request) -> bool:
        """Free the reserves, and revoke all delegations with the reply to ``r``.  Returns False if there was nothing to free."""
        with self._lock:
            if not r.cache & p.HAS_CACHE or not self._reserves.release():
                return False
        r.unique |= p.DROP_ALL
        return True


def _write_once(write: Do, r: Request) -> int:
    reply = write(r)
    assert isinstance(reply, bytes)
    return int(p.WRITE_OUT.unpack(reply)[0])


def _rest(r: Request, done: int) -> Request:
    """Return the WRITE for what remains of ``r`` after ``done`` bytes."""
    handle, offset, size, *more = p.READ_IN.unpack_from(r.body)
    return replace(r, body=memoryview(p.READ_IN.pack(handle, offset + done, size - done, *more) + r.body[p.READ_IN.size + done :]))
