"""The node table of one mount: it answers lookups, records which entries and attributes the host may cache, and invalidates them."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

from mig.homefs.coherence.cached_entries import ARRIVED_S, CachedEntries, Name
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.file_state import CacheMode
from mig.homefs.coherence.growth import Growth
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.coherence.stale_entries import StaleEntries, StaleSet
from mig.homefs.inode_numbers import NumberOwners
from mig.homefs.node import CTIME, MODSIZE, SETTLE_NS, CacheTimeouts, Node, S, is_unchanged, passable, settled, version
from mig.homefs.node_index import NAMELESS, ROOT_ID, NodeIndex
from mig.homefs.special.code_files import is_code
from mig.homefs.special.synthetic import SyntheticFiles


class StaleEntryError(OSError):
    """The host may have reached a node through a stale directory entry.  The entry must be invalidated before the host gets ESTALE."""

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, "the name leads elsewhere now")


class NodeTable(NodeIndex):
    """The nodes of one mount, and a record of what the host has cached of them.  Thread-safe."""

    def __init__(
        self,
        root_fd: int,
        synthetic: SyntheticFiles,
        validity: CacheTimeouts,
        max_open: int,
        standing: Callable[[tuple[int, int]], CacheMode | None],
        changes: DirectoryWatcher,
        growth: Growth,
        owners: NumberOwners,
        notify: Callable[[list[bytes]], None],
    ) -> None:
        """``standing`` returns the cache mode of a file that the guest has open, and ``notify`` sends invalidations."""
        super().__init__(root_fd, max_open, owners)
        self._synthetic = synthetic
        self._names = {n for _, n in synthetic.fds}
        self._validity = validity
        self._cache_mode = standing
        self._entries = CachedEntries()
        self._stale = StaleEntries()
        self._dentries: dict[Name, int] = {}
        """The node of each entry in the host's dentry cache, expired or not."""
        self._prune_kept_at = 4096
        self._changes, self.growth, self._notify = changes, growth, notify
        self.has_stable_nodes = False
        """Whether the longer timeout is used, which needs the input barrier and a host that can expire entries."""
        self.own_pipes: set[tuple[int, int]] = set()
        """Named pipes that the guest has made or brought along; the names of others are not cached
        (:mod:`mig.homefs.special.home_only`)."""

    @property
    def _longest_entry_s(self) -> float:
        return self._validity.stable_s if self.has_stable_nodes else self._validity.entry_s

    def directory(self, node_id: int) -> Node:
        """Return the directory in which a name is about to be looked up or created, and watch it for changes.  Raises like :meth:`own`
        and :meth:`check_not_stale`.
        """
        self.check_not_stale(self.own(node_id))
        return self.watched(node_id)

    def watched(self, node_id: int) -> Node:
        """Return and watch a directory like :meth:`directory`, without checking for stale entries."""
        node = self.own(node_id)
        self._changes.watch(node.key, node.fd)
        return node

    def path(self, node_id: int) -> str:
        """Return a /proc path to the node's file, which bypasses the permissions of its ancestors.  Raises like :meth:`check_not_stale`."""
        node = self.own(node_id)
        if not node.handles:  # otherwise the call may be on a descriptor, for which the kernel repeats no lookup (special/open_names.py)
            self.check_not_stale(node)
        return f"/proc/self/fd/{node.fd}"

    def lookup(self, parent: int, name: bytes, *, automount: bool = False) -> bytes:
        """Return the packed entry of ``name`` and count one lookup.  ``automount`` opens with O_DIRECTORY, which triggers autofs."""
        above = self.directory(parent)
        if name in self._names and (fd := self._synthetic.fds.get((above.key, name))) is not None:
            return self.adopt(os.dup(fd), parent, name, pinned=True)
        flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            fd = os.open(name, flags | os.O_DIRECTORY * automount, dir_fd=above.fd)
        except NotADirectoryError:
            fd = os.open(name, flags, dir_fd=above.fd)
        return self.adopt(fd, parent, name)

    def lend(self, parent: int, name: bytes, may: Callable[[tuple[int, int]], bool | None]) -> bytes | None:
        """Look up ``name`` as root in a directory that the guest may not search.

        ``may`` returns True for a file that the guest holds, False for an ancestor of one (its node is *lent*), and None to refuse.
        """
        try:
            fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self.get(parent).fd)
        except FileNotFoundError:
            return None
        st = os.stat(fd)
        held = may((st.st_dev, st.st_ino))
        if held is None:
            os.close(fd)
            return None
        return self.adopt(fd, parent, name, lent=not held, known=False)

    def alias_entry(self, node_id: int) -> bytes:
        """Return an uncacheable entry for another name of a known node, and count one lookup."""
        with self._lock:
            node = self.get(node_id)
            node.lookups += 1
            return self._validity.entry(node, os.stat(node.fd), keep_name=False, keep=False)

    def adopt(self, fd: int, parent: int, name: bytes, *, pinned: bool = False, lent: bool = False, known: bool = True) -> bytes:
        """Take ownership of the ``O_PATH`` descriptor ``fd``, return its packed entry and count one lookup.

        ``known``: the guest may look this name up itself, so the host may cache the entry for all its processes.
        """
        until, st = time.monotonic(), os.stat(fd)
        key = (st.st_dev, st.st_ino)
        if stat.S_ISDIR(st.st_mode) and self._changes.watch(key, fd):  # only its own watch reports a change of its times
            st = os.stat(fd)
        self._watch_links(fd, st)
        with self._lock:
            node = self._by_key.get(key)
            if node is None:
                node = self._add(fd, st, parent, name, virtual=self._is_virtual(key, parent, name), lent=lent)
            else:
                node.lookups += 1
                node.lent = node.lent and lent
                node.parent, node.name = parent, name
                if node.fd < 0:
                    node.fd = fd
                    self._opened_one()
                else:
                    if self._synthetic.outside.get(key) == pinned:  # one inode on two mounts: keep the one that the guest may write through
                        os.dup2(fd, node.fd, inheritable=False)
                    os.close(fd)
            if pinned:
                node.handles |= NAMELESS
            node.used = self._tick
            node.stable = self._is_stable(node, st)
            keep = self._grant_attributes(node, st, self._mode_of(node), until)
            self._add_dentry((parent, name), node.id)
            # a socket's name is asked for each time: mig.homefs.special.service_sockets
            asked = node.socket or (stat.S_ISFIFO(st.st_mode) and key not in self.own_pipes)
            asked = asked or (not pinned and self._synthetic.outside.get(key, False))  # mig.homefs.special.read_only_names
            keep_name = known and not asked and self._is_watched(parent)
            keep_name = keep_name and self._entries.grant((parent, name), node.id, until, self._validity.of_entry(node))
        self._raise_size(node, st, until)
        is_current = pinned or not known or self._is_current(parent, name, st)
        return self._validity.entry(node, st, keep_name=keep_name and is_current, keep=keep and is_current)

    def _is_virtual(self, key: tuple[int, int], parent: int, name: bytes) -> bool:
        """Return whether a file lies below /sys or is synthetic.  The path decides, because a guard's replica of /sys is on a disk."""
        if key in self._synthetic.own or (parent, name) == (ROOT_ID, b"sys"):
            return True
        above = self.by_id.get(parent)
        return above is not None and above.virtual and above.key not in self._synthetic.own

    def _is_current(self, parent: int, name: bytes, st: os.stat_result) -> bool:
        """Return whether ``name`` still has the attributes ``st``.  A change before they were recorded as cached causes no invalidation."""
        try:
            return is_unchanged(st, os.stat(name, dir_fd=self.get(parent).fd, follow_symlinks=False))
        except OSError:
            return False

    def _is_watched(self, directory: int) -> bool:
        """Return whether inotify watches the node ``directory``.  If not, the host may cache nothing of it."""
        return (node := self.by_id.get(directory)) is not None and self._changes.is_watched(node.key)

    def _is_stable(self, node: Node, st: os.stat_result) -> bool:
        above = self.by_id.get(node.parent)
        if not self.has_stable_nodes or above is None or not self._changes.reports_all(above.key):
            return False
        if stat.S_ISDIR(st.st_mode):
            return self._changes.reports_all(node.key)
        return st.st_nlink == 1 and node.key[0] == above.key[0] and (stat.S_ISLNK(st.st_mode) or (node.regular and is_code(node.name)))

    def attributes(self, node_id: int, *, to_read: bool = False, is_applied: bool = False) -> bytes:
        """Return the reply to GETATTR.  ``to_read``: the host's kernel is revalidating before a read, and no program sees the reply.

        That kernel invalidates a file's pages when mtime or size change.  A write at home may change neither (within a clock tick, or
        through a mapping), so for a file that is or was shared each such reply varies the mtime by some nanoseconds.

        ``is_applied``: the reply is to SETATTR, which the host's kernel never discards.
        """
        node, now = self.get(node_id), time.monotonic()
        if not to_read and not node.handles:
            self.check_not_stale(node)
        standing = self._mode_of(node)
        self._watch_links(node.fd, st := os.stat(node.fd))
        keep = self._grant_attributes(node, st, standing, now)
        keep = keep and is_unchanged(st, os.stat(node.fd))  # a change before the grant causes no invalidation
        keep = keep and (to_read or not self._stale.may_be_cached(node_id))  # else the stale name would find them
        if is_applied:
            node.host_size = st.st_size
        self._raise_size(node, st, now)
        back = 0
        if to_read and standing in (CacheMode.SHARED, CacheMode.LATELY_SHARED):
            node.asked = node.asked % 997 + 1
            back = node.asked
        return self._validity.attributes(node, st, keep=keep, back_ns=back)

    def _raise_size(self, node: Node, st: os.stat_result, read_after: float) -> None:
        if node.handles and node.regular and st.st_size > node.host_size:
            self.growth.reported(node, st.st_size, is_own=node.changed >= read_after)

    def check_not_stale(self, node: Node) -> None:
        """Raise :class:`StaleEntryError` if the host may have reached ``node`` through a stale directory entry."""
        if self._stale.leads_to(node.id):
            raise StaleEntryError

    def is_open_under_stale_name(self, node_id: int) -> bool:
        """Return whether the guest has the file open, and the host may also reach it through a stale directory entry."""
        return self._stale.may_be_cached(node_id) and (node := self.by_id.get(node_id)) is not None and node.handles > 0

    def check_revalidation(self, parent: int, name: bytes) -> None:
        """Raise ``OSError`` (``ESTALE``) if this LOOKUP revalidates a cached entry in a directory that may itself be stale.

        The host's kernel answers any error in a revalidation with a fresh LOOKUP, and passes on only the result of that.
        """
        if self._stale.leads_to(parent):
            with self._lock:
                known = self._dentries.pop((parent, name), 0) in self.by_id
            if known:
                raise OSError(errno.ESTALE, "not known by this name")

    def _add_dentry(self, name: Name, node: int) -> None:
        self._dentries[name] = node
        if len(self._dentries) > self._prune_kept_at:  # other names of files that it has forgotten
            self._dentries = {k: v for k, v in self._dentries.items() if v in self.by_id}
            self._prune_kept_at = max(4096, 2 * len(self._dentries))

    def stale_entries(self, *, new: bool = False) -> list[StaleSet]:
        """Return the stale entries that the host may still have cached; with ``new``, only those added since the last such call."""
        with self._lock:
            return self._stale.new() if new else self._stale.all()

    def forget_stale(self, gone: Iterable[StaleSet]) -> None:
        """Record that the host has dropped the stale entries ``gone``."""
        with self._lock:
            self._stale.remove(gone)

    def _mode_of(self, node: Node) -> CacheMode | None:
        return self._cache_mode(node.key) if node.regular and node.handles else None

    def _watch_links(self, fd: int, st: os.stat_result) -> None:
        """Watch a regular file, because a directory reports only changes through its own link.  Needs the lock released."""
        if stat.S_ISREG(st.st_mode):
            self._changes.files.watch((st.st_dev, st.st_ino), fd, st.st_nlink)

    def _grant_attributes(self, node: Node, st: os.stat_result, standing: CacheMode | None, now: float) -> bool:
        """Record the attributes that are being sent to the host, and return whether it may cache them."""
        is_watched = self._is_watched(node.id if stat.S_ISDIR(st.st_mode) else node.parent)
        keep = standing is not CacheMode.SHARED and ((is_watched and now >= node.bare_until) or node.handles > 0)
        node.stable = node.stable and standing in (None, CacheMode.ALONE)
        node.sent_version, node.host_size = version(st), min(node.host_size, st.st_size)
        node.sent_ownership, node.dropped = self._ownership(node, st), 0
        node.attrs_until = now + self._validity.of_attributes(node) if keep else 0.0
        return keep and (not node.regular or node.handles > 0 or self._changes.files.is_watched(node.key))

    def _ownership(self, node: Node, st: os.stat_result) -> tuple[int, int, int, int]:
        return st.st_mode, st.st_uid, st.st_gid, st.st_nlink - self._validity.hidden.get(node.key, 0)

    def cached_id(self, key: tuple[int, int]) -> int | None:
        """Return the node id of the file ``key`` if the host may have cached its pages or attributes."""
        node = self._by_key.get(key)
        return node.id if node is not None and (node.read or node.attrs_until) else None

    @contextlib.contextmanager
    def renaming(self, *names: Name, moves: Sequence[tuple[Name, Name]] = ()) -> Iterator[None]:
        """Bracket an unlink or rename of ``names`` by the guest itself, for which its host needs no invalidation.

        ``moves`` has the old and new name of each entry that the host's kernel moves, with its timeout.  The new name is recorded first,
        because home may change it as soon as it exists.
        """
        with self._lock:
            were = {name: self._entries.withdraw(name) for name in names}
            files = [self._loses_name(name, is_moved=any(name == old for old, _ in moves)) for name in names]
            for old, new in moves:
                if (was := were[old]) is not None:
                    self._entries.restore(new, (time.monotonic() + self._longest_entry_s, was[1]))
        try:
            yield
        except OSError:
            with self._lock:
                for name, was in were.items():
                    self._entries.restore(name, was)
            for node in filter(None, files):
                node.sent_ownership = 0, 0, 0, 0  # the host has dropped nothing
                self._recheck(node)
            raise
        with self._lock:
            for name in names:
                self._dentries.pop(name, None)
        for directory, _ in names:
            self.changed(directory)

    def _loses_name(self, name: Name, *, is_moved: bool) -> Node | None:
        """Record what the host's kernel does to the attributes of a regular file whose ``name`` it moves or removes, and return that."""
        if (node := self.by_id.get(self._dentries.get(name, 0))) is None or not node.regular:
            return None
        mode, uid, gid, links = node.sent_ownership
        node.sent_ownership, node.dropped, node.changed = (mode, uid, gid, links - (not is_moved)), node.dropped or CTIME, time.monotonic()
        return node

    def mark_cached(self, node_id: int) -> None:
        """Record that the host may have pages of this file cached, because it reads or writes them."""
        if (node := self.by_id.get(node_id)) is not None:
            node.read = True

    def changed(self, node_id: int, end: int = 0) -> None:
        """Record that the guest has changed a directory or written a file.  Its host drops all attributes of the former, but only size
        and times of the latter.

        ``end`` is the size to which the change extends a shorter file.
        """
        if (node := self.by_id.get(node_id)) is not None:
            node.dropped, node.changed, node.opened, node.host_size = MODSIZE, time.monotonic(), None, max(node.host_size, end)
            if not node.regular:
                node.attrs_until = 0.0

    @contextlib.contextmanager
    def replacing_attributes(self, node_id: int) -> Iterator[None]:
        """Bracket a request whose reply carries the node's new attributes.  If it fails, the host keeps the old ones."""
        node = self.get(node_id)
        until, node.attrs_until, node.changed, node.opened = node.attrs_until, 0.0, time.monotonic(), None
        try:
            yield
        except OSError:
            node.attrs_until = node.attrs_until or until
            self._recheck(node)
            raise

    def _recheck(self, node: Node) -> None:
        """Invalidate the attributes of ``node`` if they have changed while its events were taken for the guest's own."""
        if stale := self.stale_file(node.key, is_watched=True):
            self._notify(stale)

    def stale(self, directory: tuple[int, int], name: bytes, *, renamed: bool) -> list[bytes]:
        """Return the invalidations for a change at home to the entry ``name`` (``renamed``), or else to its file's attributes or
        contents.
        """
        now = time.monotonic()
        with self._lock:
            above = self._by_key.get(directory)
            if above is None:
                return []
            out = self._stale_attributes(above, None, now) if renamed or not name else []
            if not name:
                return out + self._stale_way(above)
            node = self.by_id.get(self._entries.node((above.id, name)))
            if node is None and renamed:
                return out
            st = self._stat(above, name)
            if node is None and st is not None:
                node = self._by_key.get((st.st_dev, st.st_ino))
            if node is None:
                return out
            if st is not None and (st.st_dev, st.st_ino) == node.key:
                return out if renamed else out + self._stale_attributes(node, st, now)
            return out + self._misname([(above.id, name)], self._entries.mark_stale((above.id, name)), now)

    def stale_file(self, key: tuple[int, int], *, is_watched: bool) -> list[bytes]:
        """Return the invalidations for an event of a file's own watch, or for the end of that."""
        with self._lock:
            node = self._by_key.get(key)
            if node is None or not node.attrs_until:
                return []
            st = self._stat(node) if is_watched else None
            return self._stale_attributes(node, st, time.monotonic())

    def _stale_way(self, directory: Node) -> list[bytes]:
        """Return the invalidations for all paths through ``directory`` if its permissions have changed.

        The host's kernel may leave permission checks to home, and skips them for cached entries
        (:class:`mig.homefs.client.mount.FuseMount`).
        """
        now = passable(st) if (st := self._stat(directory)) is not None else (stat.S_IFDIR, -1, -1)
        if now == directory.passable:
            return []
        directory.passable = now
        return self._misname(self._entries.names_in(directory.id), self._entries.below(directory.id), time.monotonic())

    def _misname(self, names: list[Name], numbers: set[int], now: float) -> list[bytes]:
        self._stale.add(names, numbers, now + self._longest_entry_s + ARRIVED_S)
        out = []
        for number in numbers:
            if (node := self.by_id.get(number)) is not None:
                node.attrs_until = 0.0
                out.append(stale_file(number, attributes_only=node.regular))
        return out

    def _stale_attributes(self, node: Node, st: os.stat_result | None, now: float) -> list[bytes]:
        if not node.attrs_until:  # expiry here proves nothing: the host's timeout starts only when the reply arrives
            return []
        is_same = st is not None and node.has_version(version(st)) and self._ownership(node, st) == node.sent_ownership
        if is_same and st is not None and (settled(version(st)) or now - node.changed < SETTLE_NS / S):
            return []  # unchanged since it was sent, or changed by the guest itself
        node.attrs_until = 0.0
        return [stale_file(node.id, attributes_only=True)]

    def all_stale(self) -> list[bytes]:
        """Return invalidations for everything that may be stale, for use when change events were lost."""
        with self._lock:
            granted = [(self.by_id[parent].key, name) for parent, name in self._entries.names() if parent in self.by_id]
            nodes = [n.id for n in self.by_id.values() if n.attrs_until > 0]
        return [m for directory, name in granted for m in self.stale(directory, name, renamed=True)] + [
            stale_file(node, attributes_only=True) for node in nodes
        ]

    def renamed(self, parent: int, name: bytes) -> None:
        """Record a file's new name after the guest renamed it, because reopening the descriptor needs it."""
        try:
            st = os.stat(name, dir_fd=self.get(parent).fd, follow_symlinks=False)
        except OSError:
            return  # gone again already: nothing to note
        with self._lock:
            node = self._by_key.get((st.st_dev, st.st_ino))
            if node is not None:
                node.parent, node.name = parent, name
                self._add_dentry((parent, name), node.id)

    def forget(self, node_id: int, count: int) -> None:
        """FORGET: the host dropped ``count`` lookups of the node."""
        with self._lock:
            node = self.by_id.get(node_id)
            if node is None or node_id == ROOT_ID:
                return
            node.lookups -= count
            if node.lookups <= 0:
                self._remove(node)
                if self._dentries.get((node.parent, node.name)) == node.id:
                    del self._dentries[node.parent, node.name]

    def misnamed(self, *, ever: bool, lost: bool = True) -> dict[Name, str]:
        """Return the entries of open files that no longer lead to those files, each with its path.

        ``ever`` checks every name that the host has used, not only the cacheable ones.  Without ``lost``, removed names are left out.
        """
        with self._lock:
            leads = {(n.parent, n.name): n.id for n in self.by_id.values()} if ever else {}
            leads |= self._entries.leads()
        out = {}
        for (parent, name), number in leads.items():
            node = self.by_id.get(number)
            if node is None or parent not in self.by_id:
                continue
            # the host sends no OPEN for a named pipe
            if 0 < node.handles < NAMELESS or stat.S_ISFIFO(node.passable[0]):
                try:
                    st = os.stat(name, dir_fd=self.get(parent).fd, follow_symlinks=False)
                    if (st.st_dev, st.st_ino) == node.key:
                        continue
                except FileNotFoundError:
                    if not lost:
                        continue
                except OSError:
                    continue  # its directory is gone or forgotten: the host will ask
                out[parent, name] = self._path(parent, name)
        return out

    def cached_metadata(self, *, heard: bool = True) -> tuple[list[Name], dict[int, float], float]:
        """Return the entries that the host may have cached, the expiry time of each node's cached attributes, and the latest expiry
        (monotonic).

        Without ``heard``, watched directories and their entries are left out.  Files always count: they can change through another link
        or a mapping.
        """
        now = time.monotonic()
        with self._lock:
            heard_of = set() if heard else {n.id for n in self.by_id.values() if self._changes.reports_all(n.key)}
            granted = self._entries.take(heard_of.__contains__)
            names = [k for k, until in granted.items() if until > now and k[0] in self.by_id]
            nodes = {n.id: n.attrs_until for n in self.by_id.values() if n.attrs_until > now and n.id not in heard_of}
        return names, nodes, max([now, *granted.values(), *nodes.values()])

    def expired(self, nodes: dict[int, float]) -> None:
        """Record that the host has dropped the attributes that :meth:`cached_metadata` returned, and keep them uncached for a while.

        The host opens these files next, and the guest's original has some open for writing.  With nothing cached, those opens wait for
        no invalidation.
        """
        now = time.monotonic()
        with self._lock:
            for number, until in nodes.items():
                if (node := self.by_id.get(number)) is not None and node.attrs_until == until:
                    node.attrs_until = 0.0
                    if node.regular:
                        node.bare_until = now + self._validity.attr_s
