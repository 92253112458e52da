"""The files that one mount knows: node ids of the protocol, each with an ``O_PATH`` descriptor at home, counted as the host counts them."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator

from mig.homefs.coherence.cached_entries import ARRIVED_S, Granted, Name
from mig.homefs.coherence.dir_watch import Changes
from mig.homefs.coherence.file_state import Standing
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.coherence.stale_entries import Away, Gone
from mig.homefs.inode_numbers import Numbers
from mig.homefs.node import SETTLE_NS, Node, S, Validity, passable, settled, version
from mig.homefs.special.synthetic import Synthetic

ROOT_ID = 1
PINNED = 1 << 60
"""A lookup count that no FORGET brings down."""
NAMELESS = 1 << 40
"""In the count of open files: its descriptor is never closed, as it has no name at home."""


class Misnamed(OSError):
    """The host may have come by a name that home has taken away: it is to forget those, and then to hear ESTALE."""

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, "the name leads elsewhere now")


class NodeTable:
    """Node id -> :class:`Node` for one mount; safe to use from its channels' threads.

    Raises ``OSError`` (``ESTALE``) for a node that the host does not hold, or whose file is no longer where it was.
    """

    def __init__(
        self,
        root_fd: int,
        synthetic: Synthetic,
        validity: Validity,
        max_open: int,
        standing: Callable[[tuple[int, int]], Standing | None],
        changes: Changes,
    ) -> None:
        """``standing``: what the host may do with a file that the guest has open."""
        st = os.fstat(root_fd)
        key, self.numbers = (st.st_dev, st.st_ino), Numbers()
        root = Node(ROOT_ID, os.dup(root_fd), key, self.numbers.take(key), 0, b"", lookups=PINNED)
        self.by_id: dict[int, Node] = {ROOT_ID: root}
        self._by_key: dict[tuple[int, int], Node] = {root.key: root}
        self._synthetic = synthetic
        self._names = {n for _, n in synthetic.fds}
        self._validity = validity
        self._max_open = max_open
        self._standing = standing
        self._open = 1
        self._next = ROOT_ID + 1
        self._tick = 0
        self._lock = threading.RLock()
        self._granted = Granted(validity.entry_s)
        self._away = Away()
        self._kept: dict[Name, int] = {}
        """Where the names lead that the host's kernel keeps, trusted or not."""
        self._prune_kept_at = 4096
        self._changes = changes
        self.own_pipes: set[tuple[int, int]] = set()
        """Named pipes that the guest has made or brought along; the names of others are not cached
        (:mod:`mig.homefs.special.home_only`)."""

    def get(self, node_id: int) -> Node:
        """The node, its descriptor open."""
        node = self.by_id.get(node_id)
        if node is None:
            raise OSError(errno.ESTALE, "the host asks for a node that it has forgotten")
        self._tick += 1
        node.used = self._tick  # before the descriptor is read: the youngest are never closed
        if node.fd < 0:
            with self._lock:
                self._reopen(node)
        return node

    def own(self, node_id: int) -> Node:
        """As :meth:`get`; raises ``OSError`` (``EACCES``) for a node that is lent."""
        node = self.get(node_id)
        if node.lent:
            raise PermissionError(errno.EACCES, "the guest cannot get there by itself")
        return node

    def directory(self, node_id: int) -> Node:
        """As :meth:`own`, of a directory in which a name is looked up or made: what home does to its names is told from now on.  Raises as
        :meth:`by_name`."""
        self.by_name(self.own(node_id))
        return self.watched(node_id)

    def watched(self, node_id: int) -> Node:
        """As :meth:`directory`, where the way there is known to be right."""
        node = self.own(node_id)
        self._changes.watch(node.key, node.fd)
        return node

    def path(self, node_id: int) -> str:
        """A path that leads to the node's file itself, also through the permissions of the directories above it.  Raises as
        :meth:`by_name`."""
        node = self.own(node_id)
        if not node.handles:  # else the guest may mean what it has open, and the kernel would not look anything up
            self.by_name(node)
        return f"/proc/self/fd/{node.fd}"

    def knows(self, key: tuple[int, int]) -> bool:
        """Whether the guest got to this file by itself."""
        node = self._by_key.get(key)
        return node is not None and not node.lent

    def lookup(self, parent: int, name: bytes, *, automount: bool = False) -> bytes:
        """LOOKUP: the entry of ``name``; counts one lookup.  ``automount``: a directory may be an autofs trigger, which only
        O_DIRECTORY sets off."""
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
        """LOOKUP where the guest may not search, called with root's privileges.  ``may`` tells of a file whether the guest holds it (True)
        or it is on the way to such (False: lent); with None nobody gets an entry."""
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

    def again(self, node_id: int) -> bytes:
        """The entry of a node that the host knows, for another name of it; counts one lookup."""
        with self._lock:
            node = self.get(node_id)
            node.lookups += 1
            return self._validity.entry(node, os.stat(node.fd), keep_name=False, keep=False)

    def adopt(self, fd: int, parent: int, name: bytes, *, pinned: bool = False, lent: bool = False, known: bool = True) -> bytes:
        """The entry of the file that ``fd`` (``O_PATH``, ours from now on) refers to; counts one lookup.  ``known``: the guest may go this
        way by itself, so its host need not ask again for each of its processes."""
        st = os.stat(fd)
        key = (st.st_dev, st.st_ino)
        until = time.monotonic()
        with self._lock:
            node = self._by_key.get(key)
            if node is None:
                node = Node(self._next, fd, key, self.numbers.take(key), parent, name, lent=lent, passable=passable(st))
                node.regular, node.socket = stat.S_ISREG(st.st_mode), stat.S_ISSOCK(st.st_mode)
                self._next += 1
                self.by_id[node.id] = self._by_key[key] = node
                self._opened_one()
            else:
                node.lookups += 1
                node.lent = node.lent and lent
                node.parent, node.name = parent, name
                if node.fd < 0:
                    node.fd = fd
                    self._opened_one()
                else:
                    os.close(fd)
            if pinned:
                node.handles |= NAMELESS
            node.used = self._tick
            keep = self._grant_attributes(node, st, self._standing_of(node), until)
            self._keeps_name((parent, name), node.id)
            # a socket's name is asked for each time: mig.homefs.special.service_sockets
            asked = node.socket or (stat.S_ISFIFO(st.st_mode) and key not in self.own_pipes)
            keep_name = known and not asked and self._granted.grant((parent, name), node.id, until)
        return self._validity.entry(node, st, keep_name=keep_name, keep=keep)

    def attributes(self, node_id: int, *, to_read: bool = False) -> bytes:
        """GETATTR; ``to_read``: the host's kernel asks because it is about to read, and nobody sees the answer.

        It drops what it kept of the file when mtime or size are not what they were.  A change at home may leave both alone (within a tick
        of the clock, or by mapped memory), so for a file that is or was shared each answer before a read has another mtime, by nanoseconds.
        """
        node, now = self.get(node_id), time.monotonic()
        if not to_read and not node.handles:
            self.by_name(node)
        standing = self._standing_of(node)
        st = os.stat(node.fd)
        keep = self._grant_attributes(node, st, standing, now)
        back = 0
        if to_read and standing in (Standing.SHARED, Standing.LATELY_SHARED):
            node.asked = node.asked % 997 + 1
            back = node.asked
        return self._validity.attributes(node, st, keep=keep, back_ns=back)

    def by_name(self, node: Node) -> None:
        """The guest's host follows a name to this node.  Raises :class:`Misnamed` when home may have given that name away."""
        if self._away.leads_to(node.id):
            raise Misnamed

    def confirms(self, parent: int, name: bytes) -> None:
        """The host looks up a name.  Raises ``OSError`` (``ESTALE``) when it may have come to the directory by a wrong name and keeps this
        one: its kernel takes any error for the news that the name is to be looked up, does so at once, and heeds that answer only."""
        if self._away.leads_to(parent):
            with self._lock:
                known = self._kept.pop((parent, name), 0) in self.by_id
            if known:
                raise OSError(errno.ESTALE, "not known by this name")

    def _keeps_name(self, name: Name, node: int) -> None:
        self._kept[name] = node
        if len(self._kept) > self._prune_kept_at:  # other names of files that it has forgotten
            self._kept = {k: v for k, v in self._kept.items() if v in self.by_id}
            self._prune_kept_at = max(4096, 2 * len(self._kept))

    def gone(self, *, new: bool = False) -> list[Gone]:
        """Names that home has taken away and the host may trust.  ``new``: since that was asked last."""
        with self._lock:
            return self._away.new() if new else self._away.all()

    def settle(self, gone: Iterable[Gone]) -> None:
        """The host has forgotten them."""
        with self._lock:
            self._away.settle(gone)

    def _standing_of(self, node: Node) -> Standing | None:
        return self._standing(node.key) if node.regular and node.handles else None

    def _grant_attributes(self, node: Node, st: os.stat_result, standing: Standing | None, now: float) -> bool:
        """Note what the host is told of a file; False when it may not keep it."""
        keep = standing is not Standing.SHARED and (now >= node.bare_until or node.handles > 0)
        node.told = version(st)
        node.attrs_until = now + self._validity.attr_s if keep else 0.0
        return keep

    def number(self, key: tuple[int, int]) -> int | None:
        """The id of the node that is this file."""
        node = self._by_key.get(key)
        return None if node is None else node.id

    def keeps(self, key: tuple[int, int]) -> int | None:
        """The id of the node that is this file, if the host may have kept any of its contents or its attributes."""
        node = self._by_key.get(key)
        return node.id if node is not None and (node.read or node.attrs_until) else None

    def shown(self, key: tuple[int, int]) -> int:
        """The number that the host shows for this file's inode."""
        node = self._by_key.get(key)
        return key[1] if node is None else node.number

    @contextlib.contextmanager
    def renaming(self, *names: Name) -> Iterator[None]:
        """The guest itself takes these names away, or gives them to others: its host knows."""
        with self._lock:
            were = {name: self._granted.withdraw(name) for name in names}
        try:
            yield
        except OSError:
            with self._lock:
                for name, was in were.items():
                    self._granted.restore(name, was)
            raise
        with self._lock:
            for name in names:
                self._kept.pop(name, None)
        for directory, _ in names:
            self.changed(directory)

    def contents(self, node_id: int) -> None:
        """The host is about to have some of the file's contents, or has written them."""
        if (node := self.by_id.get(node_id)) is not None:
            node.read = True

    def changed(self, node_id: int) -> None:
        """The guest itself changed the file, or a name in the directory: its host asks for the attributes anew."""
        node = self.by_id.get(node_id)
        if node is not None:
            node.attrs_until, node.changed, node.opened = 0.0, time.monotonic(), None

    def stale(self, directory: tuple[int, int], name: bytes, *, renamed: bool) -> list[bytes]:
        """What the host is to be told when home has changed a name in a directory (``renamed``), or the attributes or contents of its
        file."""
        now = time.monotonic()
        with self._lock:
            above = self._by_key.get(directory)
            if above is None or above.fd < 0:
                return []
            out = self._stale_attributes(above, None, now) if renamed or not name else []
            if not name:
                return out + self._stale_way(above)
            node = self.by_id.get(self._granted.node((above.id, name)))
            if node is None and renamed:
                return out
            try:
                st = os.stat(name, dir_fd=above.fd, follow_symlinks=False)
            except OSError:
                st = None
            if node is None and st is not None:
                node = self._by_key.get((st.st_dev, st.st_ino))
            if node is None:
                return out
            if st is not None and (st.st_dev, st.st_ino) == node.key:
                return out if renamed else out + self._stale_attributes(node, st, now)
            return out + self._misname([(above.id, name)], self._granted.taken_away((above.id, name)), now)

    def _stale_way(self, directory: Node) -> list[bytes]:
        """The attributes of a directory have changed.  If others may go through it now, each way through it is looked up anew: the host's
        kernel, which knows the names, may have left the question to us (:class:`mig.homefs.client.mount.FuseMount`)."""
        now = passable(os.stat(directory.fd))
        if now == directory.passable:
            return []
        directory.passable = now
        return self._misname(self._granted.names_in(directory.id), self._granted.below(directory.id), time.monotonic())

    def _misname(self, names: list[Name], numbers: set[int], now: float) -> list[bytes]:
        self._away.add(names, numbers, now + self._validity.entry_s + ARRIVED_S)
        out = []
        for number in numbers:
            if (node := self.by_id.get(number)) is not None:
                node.attrs_until = 0.0
                out.append(stale_file(number, attributes_only=node.regular))
        return out

    @staticmethod
    def _stale_attributes(node: Node, st: os.stat_result | None, now: float) -> list[bytes]:
        if node.attrs_until <= now:
            return []
        if st is not None and version(st) == node.told and (settled(version(st)) or now - node.changed < SETTLE_NS / S):
            return []  # as we told it, or as the guest has made it
        node.attrs_until = 0.0
        return [stale_file(node.id, attributes_only=True)]

    def all_stale(self) -> list[bytes]:
        """What the host is to be told when it is not known what home has changed."""
        with self._lock:
            granted = [(self.by_id[parent].key, name) for parent, name in self._granted.names() if parent in self.by_id]
            nodes = [n.id for n in self.by_id.values() if n.attrs_until > 0]
        return [m for directory, name in granted for m in self.stale(directory, name, renamed=True)] + [
            stale_file(node, attributes_only=True) for node in nodes
        ]

    def renamed(self, parent: int, name: bytes) -> None:
        """Note where a file now is: what the host takes the name for, and for the case that its descriptor has to be opened again."""
        try:
            st = os.stat(name, dir_fd=self.get(parent).fd, follow_symlinks=False)
        except OSError:
            return  # gone again already: nothing to note
        with self._lock:
            node = self._by_key.get((st.st_dev, st.st_ino))
            if node is not None:
                node.parent, node.name = parent, name
                self._granted.grant((parent, name), node.id, time.monotonic())
                self._keeps_name((parent, name), node.id)

    def forget(self, node_id: int, count: int) -> None:
        """FORGET: the host dropped ``count`` lookups of the node."""
        with self._lock:
            node = self.by_id.get(node_id)
            if node is None or node_id == ROOT_ID:
                return
            node.lookups -= count
            if node.lookups <= 0:
                del self.by_id[node_id]
                del self._by_key[node.key]
                if self._kept.get((node.parent, node.name)) == node.id:
                    del self._kept[node.parent, node.name]
                self.numbers.free(node.number)
                if node.fd >= 0:
                    self._open -= 1
                    os.close(node.fd)

    def misnamed(self, *, ever: bool, lost: bool = True) -> dict[Name, str]:
        """Names by which the host may know what it has open, though they do not lead there; with their paths.

        Those that home has given away since the host was told them, or, ``ever``, all that may be wrong; without ``lost`` only those that
        lead to other files.
        """
        with self._lock:
            leads = {(n.parent, n.name): n.id for n in self.by_id.values()} if ever else {}
            leads |= self._granted.leads()
        out = {}
        for (parent, name), number in leads.items():
            node = self.by_id.get(number)
            if node is None or parent not in self.by_id:
                continue
            # nobody says when a host opens a named pipe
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

    def _path(self, parent: int, name: bytes) -> str:
        parts = [name]
        while parent != ROOT_ID and (above := self.by_id.get(parent)) is not None:
            parts.append(above.name)
            parent = above.parent
        return os.fsdecode(b"/" + b"/".join(reversed(parts)))

    def trusted(self, *, heard: bool = True) -> tuple[list[Name], dict[int, float], float]:
        """What the host may still trust: names, nodes by their attributes with the end of that trust, and the end of all; monotonic.

        Without ``heard``: only that of which home does not hear when it changes.  That is so of files too, by another name or from memory.
        """
        now = time.monotonic()
        with self._lock:
            heard_of = set() if heard else {n.id for n in self.by_id.values() if self._changes.hears(n.key)}
            granted = self._granted.take(heard_of.__contains__)
            names = [k for k, until in granted.items() if until > now and k[0] in self.by_id]
            nodes = {n.id: n.attrs_until for n in self.by_id.values() if n.attrs_until > now and n.id not in heard_of}
        return names, nodes, max([now, *granted.values(), *nodes.values()])

    def expired(self, nodes: dict[int, float]) -> None:
        """The host has dropped these attributes, as :meth:`trusted` told them.  It opens the files next, some of which the guest's original
        has open for writing: with nothing kept there, nobody waits until that is dropped."""
        now = time.monotonic()
        with self._lock:
            for number, until in nodes.items():
                if (node := self.by_id.get(number)) is not None and node.attrs_until == until:
                    node.attrs_until = 0.0
                    if node.regular:
                        node.bare_until = now + self._validity.attr_s

    def close(self) -> None:
        """Close every descriptor; the table is of no use afterwards."""
        with self._lock:
            for node in self.by_id.values():
                if node.fd >= 0:
                    os.close(node.fd)
            self.by_id.clear()
            self._by_key.clear()

    def _opened_one(self) -> None:
        self._open += 1
        if self._open > self._max_open:
            self._close_some()

    def _close_some(self) -> None:
        """Close the descriptors that were not used for longest: RLIMIT_NOFILE is the whole server's."""
        idle = sorted((n for n in self.by_id.values() if n.fd >= 0 and not n.handles and n.id != ROOT_ID), key=lambda n: (n.used, n.id))
        # the youngest quarter stays: a request that is being answered in another thread uses its node right now
        for node in idle[: len(idle) * 3 // 4]:
            fd, node.fd = node.fd, -1
            os.close(fd)
            self._open -= 1

    def _reopen(self, node: Node) -> None:
        if node.fd >= 0:
            return
        above = self.by_id.get(node.parent)
        if above is None:
            raise OSError(errno.ESTALE, "the file's directory is forgotten")
        if above.fd < 0:
            self._reopen(above)
        try:
            fd = os.open(node.name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=above.fd)
        except FileNotFoundError as e:
            raise OSError(errno.ESTALE, "the file is no longer where it was") from e
        st = os.stat(fd)
        if (st.st_dev, st.st_ino) != node.key:
            os.close(fd)
            raise OSError(errno.ESTALE, "another file has taken the name")
        node.fd = fd
        self._opened_one()
