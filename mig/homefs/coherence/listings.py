"""Listings: all names of a directory, with which the host's relay (``mig/relay/listing.c``) answers that any other name is missing.

The kernel looks up each name before it creates it, and programs search directories for names that are not there.  A directory that the
guest has just made has an empty listing.  Any other gets one after a few misses, with the reply to the next.

Home and the relay both add the names that the guest makes, and remove those that it unlinks or renames.  The relay's copy never has fewer
names than home's.  Home revokes it when a name appears that is not in its own.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial

from mig.homefs import directories
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.node import Node
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, MissingName, Request
from mig.kernel.syscalls import RENAME_NOREPLACE

MAX_DIRECTORIES = 1024
MAX_NAMES = 1 << 16
"""Maximum numbers of listings of one mount, and of the names in them.  Beyond either, the older half is revoked."""
MAX_BYTES = 256 << 10
"""Maximum size of a listing in a reply."""
BYTES_PER_MISS = 8192
"""A directory is listed at its second miss, and one miss later for each so many bytes of its size, which take as long to list."""
NAMES_PER_MISS = 512
"""A listing that the relay has lost is sent again at the next miss, and one miss later for each so many names."""
BUSY_S = 2.0
"""Seconds for which a directory is not listed after home has added a name to it, or after it has turned out too large."""
_NAME_AT = {p.CREATE: p.CREATE_IN.size, p.MKDIR: p.MKDIR_IN.size, p.MKNOD: p.MKNOD_IN.size, p.SYMLINK: 0, p.LINK: p.U64.size}


@dataclass(slots=True)
class _Listing:
    names: set[bytes] = field(default_factory=set)
    is_complete: bool = False
    leaving: bytes = b""  # the guest is removing it: if it appears now, that is home's doing


class ListingLayer:
    """The layer of a mount's dispatch table that sends listings and keeps home's copies.  ``is_allowed`` tells whether it may now."""

    def __init__(
        self, operations: Operations, changes: DirectoryWatcher, notify: Callable[[list[bytes]], None], is_allowed: Callable[[], bool]
    ) -> None:
        self._o, self._changes, self._notify, self._is_allowed = operations, changes, notify, is_allowed
        self._listings: dict[int, _Listing] = {}  # by directory, oldest first
        self._names = 0  # an upper bound of their number
        self._misses: dict[int, int] = {}
        self._busy_until: dict[int, float] = {}  # monotonic
        self._lock = threading.Lock()

    def rebind(self, operations: Operations) -> None:
        """Serve the mount's next guest."""
        self._o = operations

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        own = {p.LOOKUP: self._lookup, p.UNLINK: self._unlink, p.RMDIR: self._unlink}
        own |= dict.fromkeys((p.SETATTR, p.SETXATTR, p.REMOVEXATTR), self._dropped_by_host)
        table = table | {op: partial(do, table[op]) for op, do in own.items()}
        table |= {op: partial(self._create, table[op], at) for op, at in _NAME_AT.items()}
        table |= {op: partial(self._rename, table[op], at) for op, at in ((p.RENAME, p.U64.size), (p.RENAME2, p.U64.size + 8))}
        return table | {p.MKDIR: partial(self._mkdir, table[p.MKDIR])}

    # -- revocation --------------------------------------------------------------------------------------------------------------------

    def stale(self, number: int, name: bytes) -> list[bytes]:
        """Return the invalidations for a new entry ``name`` in a directory, or for a change of the directory itself if that is empty."""
        with self._lock:
            listing = self._listings.get(number)
            if listing is None or (name in listing.names and name != listing.leaving):
                return []
            del self._listings[number]
            self._busy_until[number] = time.monotonic() + BUSY_S
        return [stale_file(number, attributes_only=True)]

    def all_stale(self, but: Collection[int] = ()) -> list[bytes]:
        """Return the invalidations that revoke the listings of all directories ``but`` these."""
        with self._lock:
            listings, self._listings = self._listings, {number: listing for number, listing in self._listings.items() if number in but}
            self._names = sum(len(listing.names) for listing in self._listings.values())
        return [stale_file(number, attributes_only=True) for number in listings if number not in but]

    def _make_room(self) -> None:
        if len(self._listings) < MAX_DIRECTORIES and self._names < MAX_NAMES:
            return
        with self._lock:
            self._listings = {number: listing for number, listing in self._listings.items() if number in self._o.nodes.by_id}
            old = list(self._listings)[: (len(self._listings) + 1) // 2]
            for number in old:
                del self._listings[number]
            self._names = sum(len(listing.names) for listing in self._listings.values())
        self._notify([stale_file(number, attributes_only=True) for number in old])

    # -- listing -----------------------------------------------------------------------------------------------------------------------

    def _lookup(self, inner: Do, r: Request) -> bytes | int | Deferred:
        try:
            return inner(r)
        except FileNotFoundError as e:
            if not r.cache & p.WANTS_LISTING or (names := self._after_miss(self._o.nodes.get(r.node), p.name_at(r.body))) is None:
                raise
            raise MissingName(b"\0".join([b"", *names, b""]) if names else b"\0") from e

    def _after_miss(self, directory: Node, name: bytes) -> list[bytes] | None:
        """Return the names of a directory in which ``name`` was not found, if it is worth listing."""
        if len(self._misses) > 4 * MAX_DIRECTORIES:
            self._misses, self._busy_until = {}, {}
        misses = self._misses[directory.id] = self._misses.get(directory.id, 0) + 1
        if directory.id not in self._listings:
            if misses < 2 or time.monotonic() < self._busy_until.get(directory.id, 0.0):
                return None
            if misses < 2 + os.stat(directory.fd).st_size // BYTES_PER_MISS:
                return None
            misses = p.MAX_LISTED
            self._list(directory)
        with self._lock:
            listing = self._listings.get(directory.id)
            if listing is None or not listing.is_complete or name in listing.names or not name.isascii():
                return None  # the relay would have asked in spite of its copy
            if misses <= len(listing.names) // NAMES_PER_MISS:
                return None
            self._misses[directory.id] = 0
            return list(listing.names) if sum(map(len, listing.names)) <= MAX_BYTES else None

    def _list(self, directory: Node) -> _Listing | None:
        """Record and return the listing of ``directory``, if the guest may read it and each new name there is sure to be noticed."""
        if not self._changes.reports_all(directory.key) or self._o.is_toolbox(directory.id):
            return None
        self._make_room()
        with self._lock:  # first, so that a name which appears while it is read revokes it
            if directory.id in self._listings or not self._is_allowed():
                return None
            listing = self._listings[directory.id] = _Listing()
        names = _read(directory.fd)
        with self._lock:
            if self._listings.get(directory.id) is not listing:
                return None
            if names is None:
                del self._listings[directory.id]
                self._busy_until[directory.id] = time.monotonic() + BUSY_S
                return None
            listing.names.update(names, self._o.synthetic.names(directory.key))
            listing.is_complete = True
            self._names += len(names)
        return listing

    def _mkdir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        if r.cache & p.WANTS_LISTING and isinstance(reply, bytes):
            listing = self._list(self._o.nodes.get(p.U64.unpack_from(reply)[0]))
            if listing is not None and not listing.names:
                r.unique |= p.CACHEABLE
        return reply

    # -- the guest's own changes -------------------------------------------------------------------------------------------------------

    def _add(self, directory: int, name: bytes) -> None:
        with self._lock:
            if (listing := self._listings.get(directory)) is None:
                return
            if name.isascii() and len(listing.names) < p.MAX_LISTED:
                listing.names.add(name)
                self._names += 1

    def _create(self, inner: Do, name_at: int, r: Request) -> bytes | int | Deferred:
        if r.node in self._listings:
            self._add(r.node, p.name_at(r.body, name_at))
            self._make_room()
        return inner(r)

    def _rename(self, inner: Do, names_at: int, r: Request) -> bytes | int | Deferred:
        """Add the new name and remove the old one.  That may remain, as after an exchange, so a mark tells the relay that it is gone."""
        target, new = p.U64.unpack_from(r.body)[0], p.name_at(r.body, names_at + len(old := p.name_at(r.body, names_at)) + 1)
        self._add(target, new)
        flags = p.U32.unpack_from(r.body, p.U64.size)[0] if names_at > p.U64.size else 0
        if r.node not in self._listings or flags & ~RENAME_NOREPLACE or (target, new) == (r.node, old):
            return inner(r)
        reply = self._remove(inner, r, old)
        if r.cache & p.WANTS_LISTING and _is_missing(self._o.nodes.get(r.node), old):  # it stays if both names are links to one file
            r.unique |= p.CACHEABLE
        return reply

    def _unlink(self, inner: Do, r: Request) -> bytes | int | Deferred:
        return self._remove(inner, r, p.name_at(r.body))

    def _remove(self, inner: Do, r: Request, name: bytes) -> bytes | int | Deferred:
        if (listing := self._listings.get(r.node)) is None:
            return inner(r)
        listing.leaving = name
        try:
            reply = inner(r)
            with self._lock:
                listing.names.discard(name)
            return reply
        finally:
            listing.leaving = b""

    def _dropped_by_host(self, inner: Do, r: Request) -> bytes | int | Deferred:
        """Forget the listing of a directory whose attributes the guest changes, so that no later reply waits for its revocation."""
        if r.node in self._listings:
            with self._lock:
                self._listings.pop(r.node, None)
        return inner(r)


def _is_missing(directory: Node, name: bytes) -> bool:
    try:
        os.stat(name, dir_fd=directory.fd, follow_symlinks=False)
    except OSError as e:
        return isinstance(e, FileNotFoundError)
    return False


def _read(directory: int) -> list[bytes] | None:
    """Return the names in ``directory``, or None if they are too many, not all ASCII, or not readable with the thread's credentials."""
    try:
        with directories.unnoticed(directory) as entries:
            names = [entry.name.encode("ascii") for entry in itertools.islice(entries, p.MAX_LISTED)]
    except (OSError, UnicodeError):
        return None
    return names if len(names) < p.MAX_LISTED else None
