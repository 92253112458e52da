"""The record of the entries and attributes that one host has cached, and the invalidations that a change at home causes."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from mig.homefs import bind_mounts, latency
from mig.homefs.coherence.cached_entries import ARRIVED_S, CachedEntries, Name
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.coherence.negative_entries import NegativeLeases, may_have_changed
from mig.homefs.coherence.stale_entries import StaleEntries, StaleSet
from mig.homefs.inode_numbers import NumberOwners
from mig.homefs.node import CTIME, MODSIZE, CacheTimeouts, Node, S, passable, settled, version
from mig.homefs.node_index import NAMELESS, ROOT_ID, NodeIndex
from mig.homefs.special.code_files import is_code
from mig.kernel.timestamps import SETTLE_NS

_SET_ID = stat.S_ISUID | stat.S_ISGID


class StaleEntryError(OSError):
    """The host may have reached a node through a stale directory entry.  The entry must be invalidated before the host gets ESTALE."""

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, "the name leads elsewhere now")


class CachedMetadata(NodeIndex):
    """The nodes of one mount, with what the host has cached of them.  Thread-safe.  ``notify`` sends invalidations."""

    def __init__(
        self, root_fd: int, max_open: int, owners: NumberOwners, validity: CacheTimeouts, changes: DirectoryWatcher,
        notify: Callable[[list[bytes]], None], negatives: NegativeLeases,
    ) -> None:  # fmt: skip
        super().__init__(root_fd, max_open, owners)
        self._validity, self._changes, self._notify, self.negatives = validity, changes, notify, negatives
        self._entries = CachedEntries()
        self._stale = StaleEntries()
        self._dentries: dict[Name, int] = {}
        """The node of each entry in the host's dentry cache, expired or not."""
        self._prune_kept_at = 4096
        self.has_stable_nodes = False
        """Whether the longer timeout is used, which needs the input barrier and a host that can expire entries."""

    @property
    def _longest_entry_s(self) -> float:
        return self._validity.stable_s if self.has_stable_nodes else self._validity.entry_s

    def installed_until(self, numbers: Iterable[int]) -> float:
        """Return until when (monotonic) the host may cache these nodes, or entries in them, as installed software; else 0."""
        return max((node.installed_until for node in map(self.by_id.get, numbers) if node is not None), default=0.0)

    def stale_for(self, numbers: Iterable[int]) -> float:
        """Return for how many seconds a host that misses an invalidation of these nodes may use stale data.

        Installed software counts only if it has changed, because a mere open or mount at home invalidates it too.
        """
        now, longest_s = time.monotonic(), self._validity.installed_s + ARRIVED_S
        with self._lock:
            for node in map(self.by_id.get, numbers):
                if node is None or node.installed_until + ARRIVED_S < now:
                    continue
                if self._stale.may_be_cached(node.id) or (st := self._stat(node)) is None or time.time() - st.st_ctime < longest_s:
                    return longest_s
        return self._validity.usual_s + ARRIVED_S

    def installed_nodes(self) -> set[int]:
        """Return the nodes that the host may still cache as installed software, and their directories."""
        now = time.monotonic()
        with self._lock:
            return {node.id for node in self._indexed() if node.installed_until > now}

    def uninstall(self, directory: int, name: bytes) -> bool:
        """Stop treating the file that had ``name`` as installed software, and return whether it was."""
        node = self.dentry(directory, name)
        if node is None or not node.is_installed or not node.regular or node.parked:
            return False
        node.is_installed = False
        return True

    def stays_cached(self, directory: int, name: bytes) -> bool:
        """Return whether the host has the entry and attributes of ``name`` for so long that a listing need not renew them."""
        node = self.by_id.get(self._entries.node((directory, name)))
        return node is not None and node.attrs_until > time.monotonic() + self._validity.stable_s

    def answers_stat(self, directory: int, name: bytes, until: float) -> bool:
        """Return whether a stat(2) of ``name`` is likely to need no request before the monotonic time ``until``."""
        node = self.by_id.get(self._entries.node((directory, name), until + ARRIVED_S))
        return node is not None and node.attrs_until > until and not node.dropped and not node.lacks_atime

    def cached_child(self, directory: int, name: bytes) -> int:
        """Return the node that the host may have cached for ``name``, or 0."""
        return self._entries.node((directory, name))

    def dentry(self, directory: int, name: bytes) -> Node | None:
        """Return the node to which ``name`` leads in the host's dentry cache, even if that entry has expired."""
        return self.by_id.get(self._dentries.get((directory, name), 0))

    def check_not_stale(self, node: Node) -> None:
        """Raise :class:`StaleEntryError` if the host may have reached ``node`` through a stale directory entry."""
        if self._stale.leads_to(node.id):
            raise StaleEntryError

    def may_have_stale_name(self, node_id: int) -> bool:
        """Return whether a stale directory entry that leads to the node has yet to time out on the host."""
        return self._stale.may_be_cached(node_id)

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

    def has_stale_nodes(self) -> bool:
        """Return whether any node is recorded as reachable through a stale entry."""
        return bool(self._stale)

    def stale_entries_to(self, node_id: int) -> list[StaleSet]:
        """Return the stale entries through which the host may reach a node."""
        return [stale for stale in self.stale_entries() if node_id in stale.nodes] if self._stale.leads_to(node_id) else []

    def forget_stale(self, gone: Iterable[StaleSet]) -> None:
        """Record that the host has dropped the stale entries ``gone``."""
        with self._lock:
            self._stale.remove(gone)

    def _ownership(self, node: Node, st: os.stat_result) -> tuple[int, int, int, int]:
        return st.st_mode, st.st_uid, st.st_gid, st.st_nlink - self._validity.hidden.get(node.key, 0)

    def cached_ids(self, key: tuple[int, int]) -> list[int]:
        """Return the nodes of the file ``key`` of which the host may have cached pages or attributes."""
        return [node.id for node in self.aliases(key) if node.read or node.attrs_until]

    def change_names(self, call: Callable[[], None], *names: Name, moves: Sequence[tuple[Name, Name]] = ()) -> None:
        """Make the ``call`` that unlinks or renames ``names`` for the guest itself, for which its host needs no invalidation.

        ``moves`` has the old and new name of each entry that the host's kernel moves, with its timeout.  The new name is recorded first,
        because home may change it as soon as it exists.
        """
        were, files, moved = {}, [], dict(moves)
        with self._lock:
            for name in names:
                were[name] = self._entries.withdraw(name)
                files.append(self._loses_name(name, is_moved=name in moved))
            for old, new in moves:
                if (was := were[old]) is not None:
                    self._entries.restore(new, (max(time.monotonic() + self._longest_entry_s, was[0]), was[1]))
        try:
            call()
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
        if (node := self.dentry(*name)) is not None:
            self.let_go(node)
        if node is None or not node.regular:
            return None
        (mode, uid, gid, links), node.is_installed = node.sent_ownership, False
        node.sent_ownership, node.dropped, node.changed = (mode, uid, gid, links - (not is_moved)), node.dropped or CTIME, time.monotonic()
        return node

    def touched(self, node_id: int) -> None:
        """Record that the guest has changed an extended attribute, upon which its host drops the ctime."""
        if (node := self.by_id.get(node_id)) is not None:
            node.dropped, node.changed = node.dropped or CTIME, time.monotonic()

    def mark_cached(self, node_id: int) -> None:
        """Record that the host may have pages of this file cached, because it reads or writes them."""
        if (node := self.by_id.get(node_id)) is not None:
            node.read = node.lacks_atime = True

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

    def sets_mode(self, node_id: int, mode: int, user: int) -> None:
        """Record that ``user`` is about to set a directory's permissions.  If that can still search it, no entry becomes stale.

        For a guest with several users, the host's kernel checks the permissions itself.
        """
        for node in self.aliases(self.get(node_id).key):
            old, uid, gid = node.passable
            if stat.S_ISDIR(old) and not old & (stat.S_IXUSR if user == uid != 0 else 0o111) & ~mode:
                node.passable = stat.S_IFDIR | mode, uid, gid

    def _recheck(self, node: Node) -> None:
        """Invalidate the attributes of ``node`` if they have changed while its events were taken for the guest's own."""
        if stale := self.stale_file(node.key, is_watched=True):
            self._notify(stale)

    def stale(self, directory: int, name: bytes, *, renamed: bool) -> list[bytes]:
        """Return the invalidations for a change at home to the entry ``name`` (``renamed``), or else to its file's attributes or
        contents.
        """
        out = self._stale_entry(directory, name, renamed=renamed)
        for other in self.other_spellings(directory, name) if renamed else ():
            out += self._stale_entry(directory, other, renamed=True)
        return out

    def just_written(self, key: tuple[int, int], name: bytes) -> Node | None:
        """Return the file ``key``, or that called ``name`` in this directory, if the host has just dropped all that a write can change."""
        node = None if key in self._aliases else self._by_key.get(key)
        if name and node is not None:
            node = self.by_id.get(self._entries.node((node.id, name)))
        if node is None or not node.regular or node.dropped != MODSIZE or node.is_overtaken or node.sent_ownership[0] & _SET_ID:
            return None
        return node if time.monotonic() - node.changed < SETTLE_NS / S else None

    def other_spellings(self, directory: int, name: bytes) -> list[bytes]:
        """Return the names that the host may have cached for the entry ``name`` too, if ``directory`` ignores case."""
        with self._lock:
            return self._entries.other_spellings(directory, name)

    def _stale_entry(self, directory: int, name: bytes, *, renamed: bool) -> list[bytes]:
        now = time.monotonic()
        with self._lock:
            above = self.by_id.get(directory)
            if above is None or above.parked:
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

    def wrong_type_until(self, directory: int, name: bytes) -> float:
        """Return until when (monotonic) the host may have ``name`` cached with another file type than its present one; else 0."""
        with self._lock:
            above = self.by_id.get(directory)
            old = self.by_id.get(self._dentries.get((above.id, name), 0)) if above is not None else None
            if above is None or old is None or not self._stale.may_be_cached(old.id) or (st := self._stat(above, name)) is None:
                return 0.0
            return self._stale.until(old.id) if stat.S_IFMT(st.st_mode) != stat.S_IFMT(old.passable[0]) else 0.0

    def stale_file(self, key: tuple[int, int], *, is_watched: bool) -> list[bytes]:
        """Return the invalidations for an event of a file's own watch, or for the end of that."""
        out = []
        with self._lock:
            for node in self.aliases(key):
                if node.attrs_until:
                    out += self._stale_attributes(node, self._stat(node) if is_watched else None, time.monotonic())
        return out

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
        self._stale.add(names, numbers, max(now + self._longest_entry_s, self.installed_until(numbers)) + ARRIVED_S)
        self.negatives.break_leases(map(self.by_id.get, numbers))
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
        if is_same and st is not None and not node.is_overtaken and (now - node.changed < SETTLE_NS / S or settled(version(st))):
            return []  # unchanged since it was sent, or changed by the guest itself
        node.attrs_until, node.is_overtaken = 0.0, False
        return [stale_file(node.id, attributes_only=True)]

    def all_stale(self) -> list[bytes]:
        """Return invalidations for everything that may be stale, for use when change events were lost."""
        with self._lock:
            granted = self._entries.names()
            nodes = [n.id for n in self.by_id.values() if n.attrs_until > 0]
            self.negatives.break_leases(n for n in self.by_id.values() if n.negative_until and may_have_changed(n, self._stat(n)))
        return [m for directory, name in granted for m in self.stale(directory, name, renamed=True)] + [
            stale_file(node, attributes_only=True) for node in nodes
        ]

    def covered(self, names: Collection[bytes]) -> list[bytes]:
        """Return the invalidations for the directories with one of these ``names`` that have been mounted on themselves."""
        out = []
        with self._lock:
            for node in self.directories():
                above = self.by_id.get(node.parent) if node.name in names else None
                if above is not None and not node.is_covered and bind_mounts.is_covered(node, above):
                    node.is_covered, name = True, (node.parent, node.name)
                    out += self._misname([name], self._entries.mark_stale(name), time.monotonic())
        return out

    def renamed(self, parent: int, name: bytes, moved: Node | None) -> None:
        """Record the new name of a file that the guest has renamed, for reopening it.  The host's kernel takes it for ``moved``."""
        try:
            st = os.stat(name, dir_fd=self.get(parent).fd, follow_symlinks=False)
        except OSError:
            return  # gone again already: nothing to note
        with self._lock:
            key = st.st_dev, st.st_ino
            node = moved if moved in self.aliases(key) else None if self.has_aliases(key) else self._by_key.get(key)
            if node is not None:
                node.names = node.names and node.names | {(parent, name)}
                node.parent, node.name, node.is_code = parent, name, node.regular and is_code(name, ())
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
            # a node keeps its name when the guest renames another over it
            leads = {(n.parent, n.name): self._dentries.get((n.parent, n.name), n.id) for n in self.by_id.values()} if ever else {}
            leads |= self._entries.leads()
        known = ((*entry, node) for entry, number in leads.items() if (node := self.by_id.get(number)) and entry[0] in self.by_id)
        # the host sends no OPEN for a named pipe
        opened = ((parent, name, n.key) for parent, name, n in known if 0 < n.handles < NAMELESS or stat.S_ISFIFO(n.passable[0]))

        def is_misnamed(entry: tuple[int, bytes, tuple[int, int]]) -> bool:
            parent, name, key = entry
            try:
                st = os.stat(name, dir_fd=self.get(parent).fd, follow_symlinks=False)
            except FileNotFoundError:
                return lost
            except OSError:
                return False  # its directory is gone or forgotten: the host will ask
            return (st.st_dev, st.st_ino) != key

        return {(parent, name): self._path(parent, name) for parent, name, _ in latency.where(is_misnamed, opened)}

    def cached_metadata(self, *, heard: bool = True, but: Collection[int] = ()) -> tuple[list[Name], dict[int, float], float]:
        """Return the entries that the host may have cached, the expiry time of each node's cached attributes, and the latest expiry
        (monotonic).

        Without ``heard``, watched directories and their entries are left out.  Files always count: they can change through another link
        or a mapping.  The nodes ``but`` are left out too, with the entries between them.
        """
        now = time.monotonic()
        with self._lock:
            heard_of = set() if heard else {n.id for n in self.by_id.values() if self._changes.reports_all(n.key)}
            granted = self._entries.take(lambda directory, node: directory in heard_of or (directory in but and node in but))
            names = [k for k, until in granted.items() if until > now and k[0] in self.by_id]
            nodes = {n.id: n.attrs_until for n in self.by_id.values() if n.attrs_until > now and n.id not in heard_of and n.id not in but}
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
