"""Replies that the host's relay may repeat without asking (``mig/relay/cache.c``): missing names, permitted accesses, read-only opens.

Compilers, loaders and interpreters search the same paths and open the same headers again and again.  Any invalidation of a node revokes
all such replies for it, so they are ordered like its attributes: before later replies, and before input (:mod:`.barrier`).

* A missing name is revoked by the inotify event of its directory.  So is a listing (:mod:`.listings`), which covers all other names.
* A permitted access(2) is revoked by any event of the directory or file itself.
* So is an absent extended attribute (:mod:`.xattrs`).
* An open of a code file or program is revoked by the next event of the file itself (:mod:`.file_watches`).  No lease is held for it, so
  programs at home never wait or fail.  The file is opened here only if the guest keeps it open or needs home for it.  Until then the
  guest may have it mapped, so a change invalidates its pages too.
* The same holds for an open of a directory of installed software (:mod:`.readdir_cache`).
* Attributes come with the end of a file or directory, and when a changed file is opened for writing (``mig/relay/attributes.c``).  They
  also come when a file loses a name (:mod:`.lost_names`), when a locked one is synced, and when the relay expects a stat(2).  They are
  revoked like those that the kernel has.
* The names of a small directory may come with its open (:mod:`.early_readdir`).  They are revoked like its attributes.
* The end of a directory is marked on the reply with its last name.  It is what home would answer from its buffered listing.
* The contents of a small file come with the reply to its first OPEN.  They are revoked like its pages, when its lease breaks.
* So are the parts of a large file that the relay reads ahead (``mig/relay/sequential_reads.c``), and its :mod:`.digests`.

A job's checkpoints need the first open of each file after each mark.  The keeper opens a directory before each dump, while the guest is
frozen, and the reply to that empties the relay's cache.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence import digests
from mig.homefs.coherence.contents import Revoke, SharingTracker
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.early_readdir import EarlyReaddirLayer
from mig.homefs.coherence.file_state import CacheMode
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.coherence.listings import ListingLayer
from mig.homefs.coherence.lost_names import LostNameLayer
from mig.homefs.coherence.readdir_cache import ReaddirCacheLayer
from mig.homefs.coherence.xattrs import XattrLayer
from mig.homefs.guest import Key
from mig.homefs.handles import OpenFile
from mig.homefs.node import Version, settled, version
from mig.homefs.operations import Deferred, Operations, Request
from mig.homefs.special.programs import is_binary
from mig.kernel import openers, syscalls

MAX_NAMES = 1 << 16
"""Maximum number of missing names that one mount tracks.  Beyond it, all are revoked."""
SMALL = 128 << 10
"""Maximum size in bytes of a file whose contents accompany the reply to its OPEN."""
BUSY_S = 2.0
"""Seconds for which a file's opens are not cached after a revocation, because home may be using it too."""
_RELEASED = 1024
"""Number of released local handles that are remembered, because a PIN on the other connection may arrive after the RELEASE."""
_CREATING = (p.CREATE, p.MKDIR, p.MKNOD, p.SYMLINK, p.LINK)
_REPEATABLE = p.FOPEN_KEEP_CACHE | p.FOPEN_NOFLUSH


@dataclass(slots=True)
class Policy:
    """What the hosts of one guest may cache."""

    names: bool = False
    opens: bool = False
    writes: bool = False  # mig.homefs.coherence.write_behind
    is_logged: bool = False  # for checkpoints or a guard
    sees_misses: bool = False  # home must see the first lookup of each missing name, and none that the guest has not made


@dataclass(slots=True)
class _CachedOpen:
    """The last OPEN of a file that the host was allowed to repeat."""

    flags: int
    version: Version
    revoked_at: float | None = None  # monotonic


class HostCacheLayer:
    """The layer of a mount's dispatch table that marks replies as cacheable, and tracks them for revocation.

    ``hides`` tells whether the undo log hides names that exist.  ``lags`` tells whether the host has yet to apply an invalidation.
    ``on_directory`` is called when a directory has been opened without an OPENDIR.
    """

    def __init__(
        self, operations: Operations, policy: Policy, changes: DirectoryWatcher, sharing: SharingTracker, invalidate: Revoke,
        notify: Callable[[list[bytes]], None], hides: Callable[[], bool], lags: Callable[[], bool], on_directory: Callable[[], None],
    ) -> None:  # fmt: skip
        self._o, self._policy, self._changes, self._sharing = operations, policy, changes, sharing
        self._invalidate, self._notify, self._hides, self._lags = invalidate, notify, hides, lags
        self._missing: dict[int, set[bytes]] = {}  # by directory; in lower case, because a directory may ignore case
        self._names = 0  # an upper bound of their number
        self._opens: dict[int, _CachedOpen] = {}
        self._accessed: set[int] = set()  # regular files; a directory counts as one with missing names
        self._listings = ListingLayer(operations, changes, notify, lambda: policy.opens and not policy.sees_misses and not hides())
        self._directories = ReaddirCacheLayer(operations.nodes, operations.handles, changes, lambda: policy.opens and not policy.is_logged)
        self._on_directory = on_directory
        self._released: dict[int, None] = {}
        self._lock = threading.Lock()
        self._pinning = threading.Lock()
        operations.handles.pin = self._pin

    def rebind(self, operations: Operations) -> None:
        """Serve the mount's next guest, for which the host still has replies cached."""
        self._o = operations
        self._listings.rebind(operations)

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        own = {p.INIT: self._init, p.LOOKUP: self._lookup, p.OPEN: self._open, p.READ: self._read, p.RELEASE: self._release}
        own |= dict.fromkeys(_CREATING, self._create) | dict.fromkeys((p.RENAME, p.RENAME2), self._rename)
        own |= {p.ACCESS: self._access, p.READDIR: self._readdir, p.READDIRPLUS: self._readdir, p.OPENDIR: self._opendir}
        own |= {p.RELEASEDIR: self._release, p.FSYNC: self._fsync}
        xattrs = XattrLayer(self._o, self._track_access, lambda: self._policy.opens)
        early = EarlyReaddirLayer(self._o, xattrs.note_listed, lambda: self._policy.opens and not self._hides())
        table = early.wrap(self._directories.wrap(xattrs.wrap(LostNameLayer(self._o.nodes).wrap(table))))
        table = self._listings.wrap(table | {op: partial(do, table[op]) for op, do in own.items()})
        return digests.wrap(self._o, lambda key: self._policy.opens and self._sharing.untouched(key), table)

    def _init(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        self._o.nodes.has_stable_nodes = self._policy.names and self._o.expires_only
        return reply

    # -- revocation --------------------------------------------------------------------------------------------------------------------

    def stale_names(self, number: int, name: bytes) -> list[bytes]:
        """Return the invalidations for a new entry ``name`` in a directory, or for a change of the directory itself if that is empty."""
        listed = self._listings.stale(number, name)
        with self._lock:
            names = self._missing.get(number)
            if names is None or (name and name.isascii() and name.lower() not in names):
                return listed
            del self._missing[number]
        return [stale_file(number, attributes_only=True)]

    def stale_directory(self, number: int) -> list[bytes]:
        """Return the invalidations for any change of the names or attributes of a directory."""
        return self._directories.stale(number)

    def tracks(self, number: int) -> bool:
        """Return whether the host may have cached a permitted access or an open of a regular file."""
        return number in self._accessed or number in self._opens

    def stale_open(self, key: Key) -> list[bytes]:
        """Return the invalidations for an open of, or a change to, the file ``key`` at home."""
        number = self._o.nodes.number(key) or 0
        if not self.tracks(number):
            return []
        with self._lock:
            was_accessed = number in self._accessed
            self._accessed.discard(number)
        return self._revoke_open(number) + [stale_file(number, attributes_only=True)] * was_accessed + self._stale_pages(number)

    def _stale_pages(self, number: int) -> list[bytes]:
        """Return the invalidation for a changed file that the guest may have open without our knowledge, and watch for further changes."""
        cached, node = self._opens.get(number), self._o.nodes.by_id.get(number)
        if cached is None or node is None or node.fd < 0 or time.monotonic() - (cached.revoked_at or 0.0) > BUSY_S:
            return []
        with contextlib.suppress(OSError):  # the host has just forgotten it
            self._changes.files.watch(node.key, node.fd, links=2)
            if self._sharing.cache_mode(node.key) is None and version(os.stat(node.fd)) != cached.version:
                return [stale_file(number)]
        return []

    def _revoke_open(self, number: int) -> list[bytes]:
        with self._lock:
            cached = self._opens.get(number)
            if cached is None or cached.revoked_at is not None:
                return []
            cached.revoked_at = time.monotonic()
        return [stale_file(number, attributes_only=True)]

    def all_stale(self, but: Collection[int] = ()) -> list[bytes]:
        """Return the invalidations that revoke the replies for all nodes ``but`` these."""
        with self._lock:
            nodes, files = [*self._missing, *self._accessed], [number for number in self._opens if number not in but]
            self._missing = {number: names for number, names in self._missing.items() if number in but}
            self._accessed, self._names = self._accessed.intersection(but), sum(map(len, self._missing.values()))
        stale = [stale_file(number, attributes_only=True) for number in nodes if number not in but]
        return stale + [m for n in files for m in self._revoke_open(n)] + self._listings.all_stale(but) + self._directories.all_stale(but)

    def _opendir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if self._policy.is_logged and not r.uid and r.cache & p.HAS_CACHE:
            r.unique |= p.DROP_ALL
        return inner(r)

    def _read(self, inner: Do, r: Request) -> bytes | int | Deferred:
        """Make the host drop its cache if the data may tell of changes whose invalidations are under way.  READ cannot wait for those."""
        reply = inner(r)
        is_untouched = self._sharing.untouched((node := self._o.nodes.get(r.node)).key)
        if r.cache & p.WOULD_CACHE and is_untouched and self._policy.opens:
            r.unique |= p.CACHEABLE
        may_tell = not (is_untouched or node.virtual)
        if r.cache & p.HAS_CACHE and self._policy.names and may_tell and (isinstance(reply, Deferred) or self._lags()):
            r.unique |= p.DROP_ALL
        elif r.cache & p.WANTS_ATTRIBUTES and isinstance(reply, int) and self._precedes_stat(r, reply):
            attributes = self._o.nodes.attributes_ahead(r.node)
            if attributes and not self._lags():
                r.data[reply : reply + len(attributes)] = attributes
                r.unique |= p.HAS_ATTRIBUTES
                return reply + len(attributes)
        return reply

    def _fsync(self, inner: Do, r: Request) -> bytes | int | Deferred:
        """Attach the attributes, unless they may tell of changes whose invalidations are under way.  FSYNC cannot wait for those."""
        reply = inner(r)
        if r.cache & p.WANTS_ATTRIBUTES and reply == b"" and (attributes := self._o.nodes.attributes_ahead(r.node)) and not self._lags():
            r.unique |= p.HAS_ATTRIBUTES
            return attributes
        return reply

    def _precedes_stat(self, r: Request, n: int) -> bool:
        """Return whether a stat(2) is likely to follow a READ of ``n`` bytes, and the buffer has room for the attributes."""
        node = self._o.nodes.get(r.node)
        is_likely = r.cache & p.EXPECTS_STAT or node.is_installed or p.READ_IN.unpack_from(r.body)[1] + n >= node.host_size
        return bool(is_likely) and n <= p.MAX_WRITE // 2

    def _with_attributes(self, r: Request, reply: bytes) -> bytes:
        """Attach the attributes of the node to a ``reply`` after which the host's kernel lacks some of them, if the relay wants them."""
        if r.cache & p.WANTS_ATTRIBUTES and (attributes := self._o.nodes.attributes_ahead(r.node)):
            r.unique |= p.HAS_ATTRIBUTES
            return reply + attributes
        return reply

    # -- missing names -----------------------------------------------------------------------------------------------------------------

    def _lookup(self, inner: Do, r: Request) -> bytes | int | Deferred:
        try:
            return inner(r)
        except (FileNotFoundError, PermissionError) as e:
            if r.cache & p.WOULD_CACHE and self._policy.names:
                nodes, may_lease = self._o.nodes, r.cache & p.WANTS_LEASE and self._policy.opens and not self._policy.sees_misses
                is_leased = may_lease and nodes.negatives.grant(nodes.get(r.node), nodes.known_path(r.node))
                if self._track_missing(r.node, p.name_at(r.body), e.errno):
                    r.unique |= p.CACHEABLE | p.LEASED * bool(is_leased)
            raise

    def _track_missing(self, number: int, name: bytes, error: int | None) -> bool:
        """Record that ``name`` is missing or its directory may not be searched, and return whether a change is sure to be noticed."""
        directory = self._o.nodes.get(number)
        is_constant = name == b"selinux" and self._o.nodes.known_path(number) == "/sys/fs"  # made at boot; ls, cp and sed look for it
        is_reliable = is_constant or self._changes.reports_all(directory.key)
        if not name.isascii() or not is_reliable or self._o.is_toolbox(number) or self._hides():
            return False
        if self._names >= MAX_NAMES:
            self._notify(self.all_stale())
        with self._lock:
            self._missing.setdefault(number, set()).add(name.lower())
            self._names += 1
        try:
            os.stat(name, dir_fd=directory.fd, follow_symlinks=False)  # it may have been created before it was recorded
        except OSError as e:
            return e.errno == error and not directory.lent
        return False

    def _create(self, inner: Do, r: Request) -> bytes | int | Deferred:
        self._dropped_by_host(directory := r.node)
        reply = inner(r)
        if not r.cache & p.EXPECTS_STAT or not isinstance(reply, bytes):
            return reply
        r.changes = ()  # its event must be processed first, or that would revoke the directory's attributes
        self._changes.catch_up()
        with contextlib.suppress(OSError):  # the request has succeeded
            if (attributes := self._o.nodes.attributes_ahead(directory)) and not self._lags():
                r.unique |= p.HAS_ATTRIBUTES
                return reply + attributes
        return reply

    def _rename(self, inner: Do, r: Request) -> bytes | int | Deferred:
        self._dropped_by_host(p.U64.unpack_from(r.body)[0])
        return inner(r)

    def _dropped_by_host(self, directory: int) -> None:
        """Forget the missing names of a directory in which the guest creates one, so that the reply waits for no invalidation."""
        with self._lock:
            self._missing.pop(directory, None)

    def _readdir(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        if r.cache & p.HAS_CACHE and (d := self._o.handles.directory(p.U64.unpack_from(r.body)[0])).sent == len(d.names):
            r.unique |= p.CACHEABLE
            return self._with_attributes(r, reply) if isinstance(reply, bytes) else reply
        return reply

    # -- permitted accesses ------------------------------------------------------------------------------------------------------------

    def _access(self, inner: Do, r: Request) -> bytes | int | Deferred:
        is_tracked = r.cache & p.WOULD_CACHE and self._policy.names and self._track_access(r.node)  # first: the check may race a chmod
        reply = inner(r)
        if is_tracked:
            r.unique |= p.CACHEABLE
        return reply

    def _track_access(self, number: int) -> bool:
        """Record that the host may cache the permissions of a node, and return whether a change of them is sure to be noticed."""
        node = self._o.nodes.get(number)
        above = self._o.nodes.by_id.get(node.parent) if node.regular else node
        if above is None or above.key[0] != node.key[0] or not self._changes.reports_all(above.key):
            return False
        with self._lock:
            if not node.regular:
                self._missing.setdefault(number, set())
                return True
            if len(self._accessed) > 2 * len(self._o.nodes.by_id):
                self._accessed &= self._o.nodes.by_id.keys()
            self._accessed.add(number)
        return self._changes.files.is_watched(node.key)

    # -- opens -------------------------------------------------------------------------------------------------------------------------

    def _open(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        if not isinstance(reply, bytes):
            return reply
        if not r.cache & p.WOULD_CACHE:  # the relay would cache only opens for reading; stdio calls fstat before its first write
            return self._with_attributes(r, reply) if self._o.nodes.get(r.node).dropped else reply
        (handle, flags, _), node = p.OPEN_OUT.unpack(reply), self._o.nodes.get(r.node)
        f = self._o.handles.file(handle)
        if flags & (p.FOPEN_KEEP_CACHE | p.FOPEN_DIRECT_IO):
            self._allow_repeats(r, f, flags)
            return reply
        # Installed software is likely to be opened again.  A host that has never read it has no old pages to drop.
        if node.is_installed and not node.read and self._allow_repeats(r, f, flags | p.FOPEN_KEEP_CACHE):
            reply = p.OPEN_OUT.pack(handle, flags | p.FOPEN_KEEP_CACHE, 0)
        return self._with_attributes(r, reply + contents) if (contents := self._contents(f)) else reply

    def _allow_repeats(self, r: Request, f: OpenFile, flags: int) -> bool:
        """Mark the open of a code file or program as cacheable, if possible.  ``flags`` are those of its reply."""
        wanted, _ = p.OPEN_IN.unpack_from(r.body)
        if flags | p.FOPEN_NOFLUSH * bool(wanted & p.FMODE_EXEC) != _REPEATABLE:  # the kernel flushes no program
            return False
        if wanted & p.FMODE_EXEC and self._sharing.is_watched(f.key) and is_binary(f.fd):
            return False  # home can deny writes to a program only while it has it open
        if self._o.nodes.get(r.node).is_privileged:
            return False  # the next guest on this mount needs its own warning
        if is_tracked := self._track_open(r.node, wanted, self._o.nodes.get(r.node).opened):
            r.unique |= self._marks_of_open(r, wanted)
        return is_tracked

    def _marks_of_open(self, r: Request, flags: int) -> int:
        """Return the marks of an open that the host may repeat.  Root's libraries are replaced, not rewritten, and can be pinned late."""
        is_systems = not flags & p.FMODE_EXEC and self._o.nodes.get(r.node).sent_ownership[1] == 0
        return p.CACHEABLE | p.LEASED * bool(is_systems and r.cache & p.WANTS_LEASE)

    @property
    def opens_ahead(self) -> bool:
        """Whether opens may be prefetched.  They bypass the logs, which must have exactly the files that the guest has opened."""
        return not self._policy.is_logged

    def open_ahead(self, r: Request) -> bytes | None:
        """Let the host repeat an OPEN that the guest has not made yet, if its pages of the file are still valid.  Else return None."""
        node, (flags, _) = self._o.nodes.own(r.node), p.OPEN_IN.unpack_from(r.body)
        if flags & ~p.PLAIN_READ or node.handles or node.version is None or not node.has_version(node.version):
            return None
        if not self.opens_ahead or not r.cache & p.WOULD_CACHE or not node.is_code or node.has_getcpu:
            return None
        if self._o.locks.has_record_locks(node.id):
            return None
        fd = self._sharing.open(node, self._o.nodes.path(node.id), os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            if not self._track_open(node.id, flags, node.version):
                return None
        finally:
            self._sharing.close(fd, duplicated=False)
        r.unique |= self._marks_of_open(r, flags)
        return p.OPEN_OUT.pack(0, _REPEATABLE, 0)

    def _contents(self, f: OpenFile) -> bytes:
        """Return all of a small file for the relay to answer the READs that will follow; nothing if they must come here."""
        self._o.nodes.mark_cached(f.node)  # first, so that a broken lease revokes it
        try:
            if not self._sharing.untouched(f.key) or (size := os.fstat(f.fd).st_size) > SMALL:
                return b""
            return data if len(data := os.pread(f.fd, size + 1, 0)) == size else b""
        except OSError:
            return b""  # the READ gets the error

    def _track_open(self, number: int, flags: int, opened: Version | None) -> bool:
        """Record an open of version ``opened``, and return whether the next use of the file at home is sure to be noticed."""
        node, last = self._o.nodes.get(number), self._opens.get(number)
        is_busy = last is not None and last.revoked_at is not None and time.monotonic() - last.revoked_at < BUSY_S
        if last is not None and is_busy and (node.handles < 2 or last.version != opened):  # while it stays open, readers revoke nothing
            return False
        # Without EXPIRE_ONLY, only the OPEN request detects that the host has used a stale entry.
        if not self._o.expires_only or not node.has_timestamps or opened is None or settled(opened) is None:
            return False
        with self._lock:
            if not self._policy.opens:
                return False
            self._opens[number] = _CachedOpen(flags, opened)
            if len(self._opens) > 2 * len(self._o.nodes.by_id):
                self._opens = {n: cached for n, cached in self._opens.items() if n in self._o.nodes.by_id}
        self._o.nodes.mark_cached(number)  # so that a broken lease revokes it
        is_local, wants_probe = node.filesystem in openers.OWN, node.is_installed or not node.sent_ownership[1]
        is_watched = is_local and self._changes.files.watch_opens(node.key, node.fd, wants_probe=wants_probe)
        return is_watched and self._sharing.untouched(node.key) and version(os.stat(node.fd)) == opened

    def _pin(self, handle: int) -> None:
        """Open the file or directory behind a handle that the host has made up, unless that is done or there is no such handle."""
        number, handles = (handle & ~p.LOCAL_HANDLE) >> 32, self._o.handles
        with self._pinning:
            if not handle & p.LOCAL_HANDLE or handle in self._released or handle in handles.files or handle in handles.directories:
                return
            if (directory := self._directories.pin(number)) is not None:
                handles.directories[handle] = directory
                self._on_directory()
            if (cached := self._opens.get(number)) is None:
                return
            node = self._o.nodes.get(number)
            with syscalls.as_root():  # the guest had the permission when it opened the file
                fd = self._sharing.open(node, f"/proc/self/fd/{node.fd}", os.O_RDONLY | os.O_CLOEXEC)
            unchanged = version(os.fstat(fd)) == cached.version and self._sharing.cache_mode(node.key) is CacheMode.ALONE
            node.opened, node.version = cached.version if unchanged else None, None
            node.handles += 1
            handles.put(handle, OpenFile(fd, number, cached.flags, 0, node.key, close=self._sharing.close, no_flush=True))
        if not unchanged:
            self._sharing.was_opened_at(node.key, cached.version)
            self._invalidate(node.key, lambda: None)

    def _release(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if (handle := p.RELEASE_IN.unpack_from(r.body)[0]) & p.LOCAL_HANDLE:
            with self._pinning:
                self._released[handle] = None
                if len(self._released) > _RELEASED:
                    del self._released[next(iter(self._released))]
        return inner(r)
