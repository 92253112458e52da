"""The node table of one mount: it looks up names, and decides which entries and attributes the host may cache."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import filterfalse
from typing import NamedTuple

from mig.homefs import bind_mounts, headroom
from mig.homefs import protocol as p
from mig.homefs.coherence import installed
from mig.homefs.coherence.cached_metadata import CachedMetadata
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.entry_credit import EntryCredit
from mig.homefs.coherence.file_state import CacheMode
from mig.homefs.coherence.growth import Growth
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.coherence.negative_entries import NegativeLeases
from mig.homefs.inode_numbers import NumberOwners
from mig.homefs.node import CacheTimeouts, Node, Version, is_device, is_unchanged, settled, version
from mig.homefs.node_index import NAMELESS, ROOT_ID
from mig.homefs.special.code_files import is_code
from mig.homefs.special.synthetic import SyntheticFiles
from mig.kernel import libc, timestamps

_MAX_LINKS = 16
"""The number of earlier names that a node remembers, in case the guest finds it on another mount."""
_AS_PATH = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


class _Examined(NamedTuple):
    """A watched file that has no entry yet: its ``O_PATH`` descriptor, and its attributes since the monotonic time ``at``."""

    fd: int
    st: os.stat_result
    birth: int
    at: float


def _read_birth(fd: int) -> int:
    ns = libc.birth_time_of(fd)
    return p.EPOCH + ns if ns is not None and 0 <= ns < 1 << 63 else p.NO_BIRTH


class NodeTable(CachedMetadata):
    """The nodes of one mount, and the replies that tell the host of them.  Thread-safe."""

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
        negatives: NegativeLeases,
        warn: Callable[[str], None],
    ) -> None:
        """``standing`` returns the cache mode of a file that the guest has open, ``notify`` sends invalidations, ``warn`` warnings."""
        super().__init__(root_fd, max_open, owners, validity, changes, notify, negatives)
        self._synthetic = synthetic
        self._names = {n for _, n in synthetic.fds}
        self._cache_mode = standing
        self._sends_births = False
        self._warn, self._has_warned = warn, False
        self.growth, self.entry_credit = growth, EntryCredit()
        self.own_pipes: set[tuple[int, int]] = set()
        """Named pipes that the guest has made or brought along; the names of others are not cached
        (:mod:`mig.homefs.special.home_only`)."""

    def directory(self, node_id: int) -> Node:
        """Return the directory in which a name is about to be looked up or created, and watch it for changes.  Raises like :meth:`own`
        and :meth:`check_not_stale`.
        """
        self.check_not_stale(node := self.own(node_id))
        self._changes.watch(node.key, node.fd)
        return node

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
        """Return the packed entry of ``name`` and count one lookup.  ``automount`` opens with O_DIRECTORY, which triggers mounts."""
        above = self.directory(parent)
        if name in self._names and (fd := self._synthetic.fds.get((above.key, name))) is not None:
            return self.adopt(os.dup(fd), parent, name, pinned=True)
        if (entry := self._renew(above, name)) is not None:
            return entry
        try:
            return self._open_entry(above, name, automount=automount)
        except OSError as e:
            if e.errno != errno.ESTALE:  # NFS had the name of a replaced file cached; Linux would retry a stat(2) too
                raise
        return self._open_entry(above, name, automount=automount)

    def lookup_all(self, parent: int, names: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the entries of those ``names`` for which :meth:`lookup` succeeds.  Raises like :meth:`directory`.

        Each step is done for all new names before the next, because system calls evict the interpreter from the CPU's caches.
        """
        above, entries, opened, recorded = self.directory(parent), {}, [], []
        is_new = {name: not (above.is_remote or name in self._names or self._entries.recorded((parent, name))) for name in names}
        for name in filter(is_new.get, names):
            try:
                opened.append((name, self._examine(os.open(name, _AS_PATH, dir_fd=above.fd), name)))
            except OSError:
                pass  # the guest's own lookup gets the error
        for name, file in opened:
            try:
                recorded.append((name, file.st, *self._record(file, parent, name)))
            except OSError:
                pass  # likewise
        for (name, st, node, name_s, keep), is_current in [(r, self._is_current(parent, r[0], r[1])) for r in recorded]:
            entries[name] = self._validity.entry(node, st, name_s=name_s * is_current, keep=keep and is_current)
        for name in filterfalse(is_new.get, names):
            with contextlib.suppress(OSError):
                entries[name] = self.lookup(parent, name)
        return entries

    def _open_entry(self, above: Node, name: bytes, *, automount: bool) -> bytes:
        try:
            fd = os.open(name, _AS_PATH | os.O_DIRECTORY * automount, dir_fd=above.fd)
        except NotADirectoryError:
            fd = os.open(name, _AS_PATH, dir_fd=above.fd)
        return self.adopt(fd, above.id, name, automount=automount)

    def _renew(self, above: Node, name: bytes) -> bytes | None:
        """Return the entry of ``name`` like :meth:`lookup` if it is recorded as cached and has not changed, else None.

        While its record is valid, one stat(2) suffices, because any later change invalidates it.
        """
        node = self.by_id.get(self._entries.recorded((above.id, name)))
        if node is None or not node.attrs_until or node.handles or node.fd < 0 or node.lent or not node.has_stable_name:
            return None
        if not self._reports_all(above.id) or self._synthetic.outside or node.has_noexec_name:
            return None
        now, st = time.monotonic(), os.stat(name, dir_fd=above.fd, follow_symlinks=False)
        if (st.st_dev, st.st_ino) != node.key or node.parent != above.id or node.name != name:
            return None
        self._watch_links(node.fd, st, name)
        with self._lock:
            is_same = node.attrs_until and node.sent_version == version(st) and node.sent_ownership == self._ownership(node, st)
            if not is_same or node.dropped or self._entries.recorded((above.id, name)) != node.id or node.id not in self.by_id:
                return None
            node.lookups += 1
            node.used, node.lacks_atime, is_valid = self._tick, False, self._entries.node((above.id, name)) == node.id
            keep = self._grant_attributes(node, st, None, now)
            self._add_dentry((above.id, name), node.id)
            name_s = self._entries.grant((above.id, name), node.id, now, self._validity.of_entry(node))
        is_current = is_valid or self._is_current(above.id, name, st)
        return self._validity.entry(node, st, name_s=name_s * is_current, keep=keep and is_current)

    def lend(self, parent: int, name: bytes, may: Callable[[tuple[int, int]], bool | None]) -> bytes | None:
        """Look up ``name`` as root in a directory that the guest may not search.

        ``may`` returns True for a file that the guest holds, False for an ancestor of one (its node is *lent*), and None to refuse.
        """
        try:
            fd = os.open(name, _AS_PATH, dir_fd=self.get(parent).fd)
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
            return self._validity.entry(node, os.stat(node.fd), name_s=0, keep=False)

    def unused_entry(self, file_type: int) -> bytes:
        """Return an uncacheable entry for a file that is gone.  Any request for its node fails with ``ESTALE``."""
        with self._lock:
            node_id, self._next = self._next, self._next + 1
        return p.ENTRY_OUT.pack(node_id, p.UNKNOWN_BIRTH, 0, 0, 0, 0) + p.ATTR.pack(node_id, *[0] * 8, file_type, *[0] * 6)

    def adopt(
        self, fd: int, parent: int, name: bytes, *, pinned: bool = False, lent: bool = False, known: bool = True, automount: bool = False
    ) -> bytes:
        """Take ownership of the ``O_PATH`` descriptor ``fd``, return its packed entry and count one lookup.

        ``known``: the guest may look this name up itself, so the host may cache the entry for all its processes.  ``automount``: the
        open has triggered any automount.  Otherwise this may be its placeholder, whose use must cause a LOOKUP.
        """
        file = self._examine(fd, name)
        node, name_s, keep = self._record(file, parent, name, pinned=pinned, lent=lent, known=known, automount=automount)
        is_current = pinned or not known or self._is_current(parent, name, file.st)
        return self._validity.entry(node, file.st, name_s=name_s * is_current, keep=keep and is_current)

    def _examine(self, fd: int, name: bytes) -> _Examined:
        try:
            headroom.check_lookup(fd)
            until, st = time.monotonic(), os.stat(fd)
            birth = _read_birth(fd) if self._sends_births else p.UNKNOWN_BIRTH
        except OSError:
            os.close(fd)
            raise
        if stat.S_ISDIR(st.st_mode):  # only its own watch reports a change of its times
            key = (st.st_dev, st.st_ino)
            is_pinned = (node := self._by_key.get(key)) is not None and node.fd >= 0 and not node.is_remote
            if self._changes.watch(key, fd, may_be_new=not is_pinned):
                st = os.stat(fd)
        self._watch_links(fd, st, name)
        return _Examined(fd, st, birth, until)

    def _record(
        self, file: _Examined, parent: int, name: bytes, *, pinned: bool = False, lent: bool = False, known: bool = True,
        automount: bool = False,
    ) -> tuple[Node, float, bool]:  # fmt: skip
        """Give ``file`` a node, as in :meth:`adopt`.  Returns that, the timeout of its entry, and whether its attributes are cacheable."""
        fd, st, birth, until = file
        key = (st.st_dev, st.st_ino)
        with self._lock:
            node, is_read_only = self._choose(fd, st, parent, name, pinned=pinned) if key in self._by_key else (None, False)
            is_noexec = node is not None and node.has_noexec_name and bind_mounts.is_noexec(fd)
            if node is None:
                node = self._add(fd, st, parent, name, virtual=self._is_virtual(key, parent, name), lent=lent)
            else:
                node.lookups += 1
                node.lent = node.lent and lent
                if not is_read_only:
                    node.parent, node.name, node.is_covered = parent, name, False
                if node.fd < 0:
                    node.fd, node.mount = fd, 0
                    self._count_open(node)
                else:
                    if self._synthetic.outside.get(key) == pinned:  # one inode on two mounts: keep the one that the guest may write through
                        os.dup2(fd, node.fd, inheritable=False)
                    os.close(fd)
            if pinned:
                node.handles |= NAMELESS
            if node.is_on_nfs:
                self._found_on_nfs(node)
            node.used, node.lacks_atime, node.birth = self._tick, False, birth
            node.is_code = node.regular and is_code(name, self._names_above(node))
            self._classify(node, st)
            installed.classify(node, self.by_id.get(parent), st)
            keep = self._grant_attributes(node, st, self._mode_of(node) if node.handles else None, until)
            self._add_dentry((parent, name), node.id)
            # a socket's name is asked for each time: mig.homefs.special.service_sockets
            asked = node.socket or is_device(st.st_mode) or (stat.S_ISFIFO(st.st_mode) and key not in self.own_pipes)
            asked = asked or is_read_only or is_noexec or (not pinned and self._synthetic.outside.get(key, False))  # special/mount_flags.py
            keep_name = known and not asked and self._is_watched(parent) and (automount or not bind_mounts.may_be_trigger(node))
            name_s = self._entries.grant((parent, name), node.id, until, self._validity.of_entry(node)) if keep_name else 0
        if (node.has_read_only_name or node.has_noexec_name) and self._stale.has_new():
            self._notify([])  # this sends the invalidations of those entries
        if self.collision is not None and not self._has_warned:
            self._warn_of_collision(*self.collision)
        self._update_open_file(node, st, until)
        return node, name_s, keep

    def _choose(self, fd: int, st: os.stat_result, parent: int, name: bytes, *, pinned: bool) -> tuple[Node | None, bool]:
        """Return the existing node for ``fd``, if any, and whether ``name`` is read-only unlike that node.  Needs the lock."""
        if not (found := self._find(fd, st, parent, name)):
            return None, False
        if (node := found[0]).key in self._synthetic.outside or pinned:
            return node, False
        if stat.S_ISDIR(st.st_mode):
            return bind_mounts.choose_alias(found, fd, parent, name), False
        if node.parent == parent and node.name == name:
            return node, False
        node.has_links = st.st_nlink > 1
        if (node.parent, node.name) not in node.links:
            node.links = ((node.parent, node.name), *node.links[: _MAX_LINKS - 1])
        return node, self._add_name(node, fd, parent, name)

    def _warn_of_collision(self, first: str, second: str) -> None:
        self._has_warned = True
        what = f"{first} and {second} are different files with the same inode number, because of their file server"
        self._warn(f"{what}; locks, moves and checkpoints may confuse such files, so check its results, or run it at home (mosrun -h)")

    def _add_name(self, node: Node, fd: int, parent: int, name: bytes) -> bool:
        """Record that a known file was opened as ``fd`` under another name.  Returns whether only that is read-only.  Needs the lock."""
        try:
            if bind_mounts.mount_of(self.get(node.id)) == bind_mounts.mount_id(fd):
                return False
            was_read_only, is_read_only = bind_mounts.is_read_only(node.fd), bind_mounts.is_read_only(fd)
            was_noexec, is_noexec = bind_mounts.is_noexec(node.fd), bind_mounts.is_noexec(fd)
        except OSError:  # it has lost its old name
            return False
        earlier = frozenset(known for known in node.names if known in self._dentries).union(node.links)
        node.names = earlier | {(parent, name)}
        node.has_read_only_name |= node.regular and was_read_only != is_read_only
        if (was_read_only and not is_read_only) or (node.regular and was_noexec and not is_noexec and not node.has_noexec_name):
            self._stale.add(earlier, (), time.monotonic())
        node.has_noexec_name |= node.regular and was_noexec != is_noexec
        if was_read_only and not is_read_only:
            os.dup2(fd, node.fd, inheritable=False)
            node.mount = 0
        return is_read_only and not was_read_only

    def on_any_mount(self, node_id: int, call: Callable[[str], None]) -> None:
        """Apply ``call`` to the node's :meth:`path`.  If its mount may have refused that, try the others on which the guest has found it.

        A request does not tell which name the guest has used; :mod:`mig.homefs.special.mount_flags` has refused it if that forbids it.
        """
        try:
            return call(self.path(node_id))
        except OSError as e:
            if e.errno not in (errno.EXDEV, errno.EACCES):
                raise
            for parent, name in (node := self.get(node_id)).names:
                with contextlib.suppress(OSError), self.opened_as(node, parent, name) as fd:
                    return call(f"/proc/self/fd/{fd}")
            raise

    @contextlib.contextmanager
    def opened_as(self, node: Node, parent: int, name: bytes) -> Iterator[int]:
        """Yield an ``O_PATH`` descriptor for one of the node's names.  Raises ``OSError`` if that no longer leads to it."""
        fd = os.open(name, _AS_PATH, dir_fd=self.own(parent).fd)
        try:
            if ((st := os.stat(fd)).st_dev, st.st_ino) != node.key:
                raise OSError(errno.ESTALE, "the name leads to another file")
            yield fd
        finally:
            os.close(fd)

    def _names_above(self, node: Node) -> Iterator[bytes]:
        """Yield the names of the node's directories, the nearest first.  Renames at home can make this endless."""
        while (above := self.by_id.get(node.parent)) is not None:
            yield (node := above).name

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

    def _classify(self, node: Node, st: os.stat_result) -> None:
        """Decide whether the host may cache the entry of ``node`` for longer, and its attributes too."""
        is_reported = self._reports_all(node.parent)
        if stat.S_ISDIR(st.st_mode):
            node.stable = node.has_stable_name = is_reported and self._changes.reports_all(node.key)
            return
        is_reported = is_reported and node.key[0] == self.by_id[node.parent].key[0]
        node.stable = is_reported and st.st_nlink == 1 and (node.is_code or stat.S_ISLNK(st.st_mode))
        node.has_stable_name = node.stable or (node.regular and is_reported)

    def _reports_all(self, directory: int) -> bool:
        return self.has_stable_nodes and (above := self.by_id.get(directory)) is not None and self._changes.reports_all(above.key)

    def attributes(self, node_id: int, *, to_read: bool = False, is_applied: bool = False) -> bytes:
        """Return the reply to GETATTR.  ``to_read``: the host's kernel is revalidating before a read, and no program sees the reply.

        That kernel invalidates a file's pages when mtime or size change.  A write at home may change neither (within a clock tick, or
        through a mapping), so for a file that is or was shared each such reply varies the mtime by some nanoseconds.

        ``is_applied``: the reply is to SETATTR, which the host's kernel never discards.
        """
        node, now = self.get(node_id), time.monotonic()
        if not to_read and not node.handles:
            self.check_not_stale(node)
            if node.regular:
                self.entry_credit.earn(node.parent, node.name)
        standing = self._mode_of(node)
        self._watch_links(node.fd, st := os.stat(node.fd), node.name)
        keep = self._grant_attributes(node, st, standing, now)
        keep = keep and is_unchanged(st, os.stat(node.fd))  # a change before the grant causes no invalidation
        keep = keep and (to_read or not self._stale.may_be_cached(node_id))  # else the stale name would find them
        if is_applied:
            node.host_size, node.has_shrunk = st.st_size, False
        self._update_open_file(node, st, now)
        back = 0
        if to_read and standing in (CacheMode.SHARED, CacheMode.LATELY_SHARED):
            node.asked = node.asked % 997 + 1
            back = node.asked
        return self._validity.attributes(node, st, keep=keep, back_ns=back)

    def birth(self, node_id: int) -> int:
        """Return a node's encoded birth time.  From now on, each new entry has its own."""
        node, self._sends_births = self.get(node_id), True
        node.birth = birth = _read_birth(node.fd)
        return birth

    def attributes_ahead(self, node_id: int) -> bytes:
        """Return a cacheable reply to a GETATTR that has not come yet, or nothing.

        The host's kernel may never get it, so it must agree with what that has cached.
        """
        node, now = self.get(node_id), time.monotonic()
        is_watched = self._changes.files.is_watched(node.key) if node.regular else self._changes.reports_all(node.key)
        if not is_watched or not self._reports_all(node.parent) or (not node.handles and now < node.bare_until):
            return b""
        mode, st = self._mode_of(node), os.stat(node.fd)  # on a local file system, so this does not fail
        is_resized = node.regular and (node.has_shrunk or st.st_size != node.host_size)
        if mode not in (None, CacheMode.ALONE) or self._stale.leads_to(node_id) or is_resized:
            return b""
        with self._lock:
            is_recorded = bool(node.attrs_until) and not node.dropped
            if node.attrs_until and not (node.has_version(version(st)) and self._ownership(node, st) == node.sent_ownership):
                return b""
            if not self._grant_attributes(node, st, mode, now):
                return b""
        return self._validity.attributes(node, st, keep=True) if is_recorded or is_unchanged(st, os.stat(node.fd)) else b""

    def _update_open_file(self, node: Node, st: os.stat_result, read_after: float) -> None:
        if node.handles and node.regular:
            if st.st_size > node.host_size:
                self.growth.reported(node, st.st_size, is_own=node.changed >= read_after)
            self.recheck_pages(node, version(st))

    def recheck_pages(self, node: Node, now: Version) -> None:
        """Invalidate an open remote file once its coarse timestamps have settled.  They may have hidden a change from the host's kernel."""
        if node.is_remote and timestamps.is_coarse(now[1]):
            was_racy, node.is_racy = node.is_racy, settled(now) is None
            if was_racy and not node.is_racy:
                self._notify([stale_file(node.id)])

    def _mode_of(self, node: Node) -> CacheMode | None:
        return self._cache_mode(node.key) if node.regular and node.handles else None

    def _watch_links(self, fd: int, st: os.stat_result, name: bytes) -> None:
        """Watch a regular file, because a directory reports only changes through its own link, and none of a file that is mounted in it.

        Needs the lock released.
        """
        if stat.S_ISREG(st.st_mode):
            self._changes.files.watch((st.st_dev, st.st_ino), fd, st.st_nlink + (name in self._changes.mount_point_names))

    def _grant_attributes(self, node: Node, st: os.stat_result, standing: CacheMode | None, now: float) -> bool:
        """Record the attributes that are being sent to the host, and return whether it may cache them."""
        is_watched = self._is_watched(node.id if stat.S_ISDIR(st.st_mode) else node.parent)
        keep = standing is not CacheMode.SHARED and ((is_watched and now >= node.bare_until) or node.handles > 0)
        node.stable = node.stable and standing in (None, CacheMode.ALONE)
        has_own_watch = not node.regular or self._changes.files.is_watched(node.key)
        node.is_installed = node.is_installed and has_own_watch and standing in (None, CacheMode.ALONE)
        if node.is_installed:
            node.installed_until = self.by_id.get(node.parent, node).installed_until = now + self._validity.installed_s
            self._changes.files.keep(node.key, node.installed_until)
        sent = version(st), self._ownership(node, st)
        if node.attrs_until and not node.dropped and sent != (node.sent_version, node.sent_ownership):
            node.is_overtaken = True
        known = node.host_size if node.dropped or node.sent_version is None else max(node.host_size, node.sent_version[2])
        node.has_shrunk |= node.regular and st.st_size < known
        (node.sent_version, node.sent_ownership), node.dropped, node.host_size = sent, 0, min(node.host_size, st.st_size)
        node.attrs_until = now + self._validity.of_attributes(node) if keep else 0.0
        return keep and (not node.regular or node.handles > 0 or self._changes.files.is_watched(node.key))
