"""The nodes of one mount by id and by file, and their ``O_PATH`` descriptors at home, of which only a limited number stay open."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import threading
from collections import defaultdict, deque
from collections.abc import Collection

from mig.homefs import bind_mounts, identity, nfs, threads
from mig.homefs.inode_numbers import InodeNumbers, NumberOwners
from mig.homefs.node import Node, passable
from mig.homefs.parking import ParkedNodes, may_linger, permanent_mounts
from mig.kernel import openers, syscalls

ROOT_ID = 1
PINNED = 1 << 60
"""A lookup count that no FORGET brings down."""
NAMELESS = 1 << 40
"""Flag in a node's handle count: the file has no name at home, so its descriptor must never be closed."""
_PATH_MAX = 4096
_LINKS = 16
"""With how many of the latest nodes of a remote inode number a new name is compared."""
_IN_USE = 8
"""How many of the nodes that a thread has got last it may still be using."""


class NodeIndex:
    """The nodes of one mount, with about ``max_open`` descriptors, or one for each open file.  Thread-safe.

    Methods raise ``OSError`` (``ESTALE``) for a node that the host has forgotten, or whose file is no longer where it was.
    """

    def __init__(self, root_fd: int, max_open: int, owners: NumberOwners) -> None:
        st = os.fstat(root_fd)
        key, self.numbers = (st.st_dev, st.st_ino), InodeNumbers(owners)
        root = Node(ROOT_ID, os.dup(root_fd), key, self.numbers.allocate(key), 0, b"", lookups=PINNED)
        _classify(root)
        self.by_id: dict[int, Node] = {ROOT_ID: root}
        self._by_key: dict[tuple[int, int], Node] = {root.key: root}
        self._aliases: dict[tuple[int, int], list[Node]] = {}  # all nodes of each key that has several; never changed in place
        self.collision: tuple[str, str] | None = None
        """The paths of the first two different files that have had the same key at once."""
        self._parked = ParkedNodes()
        self._max_open = max_open
        self._open = 1
        self._opened_since = 0  # the descriptors that were opened since some were last closed
        self._next = ROOT_ID + 1
        self._tick = 0
        self._in_use: defaultdict[int, deque[int]] = defaultdict(lambda: deque(maxlen=_IN_USE))  # node ids, by thread
        self._holds = nfs.Holds()
        self._lock = threading.RLock()

    def get(self, node_id: int) -> Node:
        """Return the node, reopening its descriptor if necessary."""
        node = self.by_id.get(node_id)
        if node is None:
            raise OSError(errno.ESTALE, "the host asks for a node that it has forgotten")
        self._in_use[threading.get_ident()].append(node_id)
        self._tick += 1
        node.used = self._tick  # set before the descriptor is read: recently used ones are never closed
        if node.fd < 0 or node.is_transient:
            with self._lock:
                self._reopen(node)
                if node.is_transient:
                    self._holds.add(node)
        return node

    def end_request(self) -> None:
        """Close the transient descriptors (:mod:`mig.homefs.nfs`) that only the calling thread has been using."""
        if self._holds.by_thread:
            with self._lock:
                for node in self._holds.release():
                    self._close_if_unused(node)

    def let_go(self, node: Node) -> None:
        """Close a transient descriptor unless it is open or in a request's use, because the guest closes or removes the file."""
        if node.is_transient:
            with self._lock:
                self._holds.for_retry.discard(node)
                self._close_if_unused(node)

    def _close_if_unused(self, node: Node) -> None:
        if node.is_transient and node.fd >= 0 and not node.handles and node.id in self.by_id and node not in self._holds:
            self._close(node)

    def _found_on_nfs(self, node: Node) -> None:
        """Record that the calling thread has looked up ``node``.  Needs the lock."""
        if not (node.handles and node.user):  # a lock request needs those of the open
            node.user = syscalls.file_ids()
        if not node.is_transient:
            return
        self._holds.add(node)
        if self._holds.is_contended(node) and node not in self._holds.for_retry:
            self._holds.for_retry.add(node)
            threads.start("retry", self.let_go, node, after_s=nfs.RETRY_S)

    def _find(self, fd: int, st: os.stat_result, parent: int, name: bytes) -> list[Node]:
        """Return the nodes of the file ``fd``, which was found as ``name`` in ``parent``.  Needs the lock.

        Those of a file that has lost its inode number are parked for good.
        """
        found, nodes = [], self.aliases((st.st_dev, st.st_ino))
        if len(nodes) > 1 and not stat.S_ISDIR(st.st_mode):  # each of its links has a node, and checking one may ask the server
            nodes = [node for node in nodes if node.parent == parent and node.name == name] or nodes[-_LINKS:]
        for node in nodes:
            is_elsewhere = node.parent != parent or node.name != name
            if node.fd < 0 and node.is_remote and not node.is_on_nfs and is_elsewhere:
                with contextlib.suppress(OSError):  # its handle is valid only while it is open
                    self._reopen(node)
            is_renumbered = node.regular and (is_elsewhere or node.has_links) and identity.is_renumbered(node)
            if not is_renumbered and ((node.fd >= 0 and not node.is_remote) or identity.is_file_of(node, fd, st)):
                found.append(node)
            elif node.id != ROOT_ID and (is_renumbered or node.fd < 0 or identity.is_deleted(node.fd)):
                self._unindex(node)
                node.parked = True
            elif self.collision is None and is_elsewhere and identity.is_another_file(node, st):
                self.collision = self.known_path(node.id), self._path(parent, name)
        return found

    def aliases(self, key: tuple[int, int]) -> list[Node]:
        """Return the nodes of the file ``key``.  For why it can have several, see :mod:`.bind_mounts` and :mod:`.identity`."""
        return [] if (node := self._by_key.get(key)) is None else self._aliases.get(key) or [node]

    def has_aliases(self, key: tuple[int, int]) -> bool:
        """Return whether the file ``key`` has several nodes."""
        return key in self._aliases

    def directories(self) -> list[Node]:
        """Return the nodes of all directories that are not parked."""
        with self._lock:
            return [node for node in self._indexed() if stat.S_ISDIR(node.passable[0])]

    def _indexed(self) -> list[Node]:
        """Return the nodes that are not parked.  Needs the lock."""
        return [*self._by_key.values(), *(node for nodes in self._aliases.values() for node in nodes[1:])]

    def _unindex(self, node: Node) -> None:
        """Make ``node`` unreachable by its key.  Needs the lock."""
        if node.key not in self._aliases:
            del self._by_key[node.key]
            self.numbers.free(node.number)
            return
        rest = self._aliases[node.key] = [other for other in self._aliases[node.key] if other is not node]
        self._by_key[node.key] = rest[0]
        if len(rest) == 1:
            del self._aliases[node.key]

    def own(self, node_id: int) -> Node:
        """Return the node like :meth:`get`, but raise ``OSError`` (``EACCES``) if it is only lent (:meth:`lend`)."""
        node = self.get(node_id)
        if node.lent:
            raise PermissionError(errno.EACCES, "the guest cannot get there by itself")
        return node

    def knows(self, key: tuple[int, int]) -> bool:
        """Return whether the guest has looked up the file ``key`` with its own permissions."""
        return any(not node.lent for node in self.aliases(key))

    def number(self, key: tuple[int, int]) -> int | None:
        """Return the node id of the file ``key``, if it has one."""
        node = self._by_key.get(key)
        return None if node is None else node.id

    def shown(self, key: tuple[int, int]) -> int:
        """Return the inode number that the host shows for the file ``key``."""
        node = self._by_key.get(key)
        return self.numbers.known_as(key)[1] if node is None else node.number

    def _add(self, fd: int, st: os.stat_result, parent: int, name: bytes, *, virtual: bool, lent: bool) -> Node:
        """Make or revive a node that owns the ``O_PATH`` descriptor ``fd``.  Needs the lock."""
        key = st.st_dev, st.st_ino
        first = self._by_key.get(key)
        number = self.numbers.allocate(key, is_virtual=virtual) if first is None else first.number
        if (node := self._parked.take(st, number)) is not None:
            node.fd, node.parent, node.name, node.lent, node.passable, node.parked = fd, parent, name, lent, passable(st), False
            node.lookups += 1
        else:
            node = Node(self._next, fd, key, number, parent, name, virtual=virtual, lent=lent, passable=passable(st))
            node.regular, node.socket, node.host_size = stat.S_ISREG(st.st_mode), stat.S_ISSOCK(st.st_mode), st.st_size
            self._next += 1
        if (above := self.by_id.get(parent)) is not None and above.key[0] == key[0]:
            node.filesystem, node.is_remote, node.is_on_nfs = above.filesystem, above.is_remote, above.is_on_nfs
        else:
            _classify(node)
        node.identity = identity.lasting(node, fd) if node.is_on_nfs else b""
        node.is_transient = node.is_on_nfs and not stat.S_ISDIR(st.st_mode)
        self.by_id[node.id] = node
        if first is None:
            self._by_key[key] = node
        else:
            self._aliases[key] = [*self.aliases(key), node]
        self._count_open(node)
        return node

    def _remove(self, node: Node) -> None:
        """Remove a node that the host has forgotten.  Needs the lock."""
        del self.by_id[node.id]
        if node.parked:
            self._parked.forget(node)
        else:
            self._unindex(node)
        if node.fd >= 0:
            self._open -= 1
            os.close(node.fd)

    def lingering(self, *, only_installed: bool = False) -> set[int]:
        """Return the nodes that need not be parked yet (:mod:`mig.homefs.parking`), which include the directories above each."""
        mounts, below = permanent_mounts(), dict[int, list[Node]]()
        with self._lock:
            for node in self._indexed():
                below.setdefault(node.parent, []).append(node)
            found, kept = [ROOT_ID], {ROOT_ID}
            for number in found:
                found += [node.id for node in below.get(number, ()) if node.id != ROOT_ID and may_linger(node, mounts)]
            for node in (self.by_id[number] for number in reversed(found[1:])):
                if node.is_installed or node.id in kept or not only_installed:
                    kept.update((node.id, node.parent))
        return kept

    def claim_numbers(self) -> None:
        """Claim the inode numbers of the nodes that are not parked for the next guest, which will use them without a lookup."""
        with self._lock:
            for node in self._by_key.values():
                if node.number == node.key[1]:
                    self.numbers.claim(node.key)

    def park(self, but: Collection[int]) -> None:
        """Park the other nodes that have a name (:mod:`mig.homefs.parking`).  None may be open, or have its entry or attributes cached."""
        with self._lock:
            for node in [n for n in self._indexed() if n.id != ROOT_ID and not n.handles and n.id not in but]:
                self._unindex(node)
                self._open -= node.fd >= 0
                self._parked.add(node)

    def _stat(self, directory: Node, name: bytes = b"") -> os.stat_result | None:
        """Return the attributes of ``directory`` or of its entry ``name``, or None if they cannot be reached.  Reopens no descriptor."""
        if not directory.is_on_nfs:
            return self._stat_by_path(directory, name)
        with syscalls.with_file_ids(directory.user):
            return self._stat_by_path(directory, name)

    def _stat_by_path(self, directory: Node, name: bytes) -> os.stat_result | None:
        top, path = directory, b""
        try:
            while top.fd < 0 and len(path) < _PATH_MAX:  # renames at home can leave a cycle of stale parents
                top, path = self.by_id[top.parent], top.name + b"/" + path
            if not path:
                return os.stat(name, dir_fd=top.fd, follow_symlinks=False) if name else os.stat(top.fd)
            if ((st := os.stat(path, dir_fd=top.fd)).st_dev, st.st_ino) != directory.key:
                return None
            return os.stat(path + name, dir_fd=top.fd, follow_symlinks=False)
        except (OSError, KeyError):
            return None

    def new_path(self, node: Node) -> str:
        """Return the present path of the directory ``node`` if the host knows it under another one, else ""."""
        with self._lock:
            if node.id not in self.by_id or node.id == ROOT_ID or node.fd < 0:
                return ""
            try:
                root, path = (os.readlink(f"/proc/self/fd/{n.fd}").rstrip("/") for n in (self.by_id[ROOT_ID], node))
            except OSError:  # it is too long
                return ""
            return path[len(root) :] if path.startswith(f"{root}/") and path != root + self._path(node.parent, node.name) else ""

    def known_path(self, node_id: int) -> str:
        """Return the path under which the host has last looked up a node."""
        with self._lock:
            node = self.by_id.get(node_id)
            return "/" if node is None or node_id == ROOT_ID else self._path(node.parent, node.name)

    def _path(self, parent: int, name: bytes) -> str:
        parts, seen = [name], {ROOT_ID}
        while parent not in seen and (above := self.by_id.get(parent)) is not None:  # renames at home can leave a cycle of stale parents
            seen.add(parent)
            parts.append(above.name)
            parent = above.parent
        return os.fsdecode(b"/" + b"/".join(reversed(parts)))

    def close(self) -> None:
        """Close every descriptor; the table is of no use afterwards."""
        with self._lock:
            for node in self.by_id.values():
                if node.fd >= 0:
                    os.close(node.fd)
            self.by_id.clear()
            self._by_key.clear()
            self._aliases.clear()

    def _count_open(self, node: Node) -> None:
        """Count the node's new descriptor, and close older ones if there are too many.  Needs the lock."""
        node.used = self._tick = self._tick + 1
        self._open += 1
        self._opened_since += 1
        if self._open > self._max_open and self._opened_since > self._max_open // 16:  # those of the guest's open files cannot be closed
            self._opened_since = 0
            self._close_some()

    def _close_some(self) -> None:
        """Close the least recently used descriptors, because RLIMIT_NOFILE applies to the whole server."""
        idle = sorted((n.used, n.id, n) for n in self.by_id.values() if n.fd >= 0 and not n.handles and n.id != ROOT_ID)
        # A stalled thread would find another file under its descriptor's number. Our own nodes are in the youngest quarter, which stays,
        # unless open files leave few idle ones.
        users = [t for t in threading.enumerate() if t is not threading.current_thread() or len(idle) < self._max_open // 2]
        in_use = {number for thread in users for number in list(self._in_use.get(thread.ident or 0, ()))}
        for used, _, node in idle[: len(idle) * 3 // 4]:
            if node.id not in in_use and node.used == used:  # get() takes no lock, and each close lets other threads run
                self._close(node)

    def _close(self, node: Node) -> None:
        fd, node.fd = node.fd, -1
        if stat.S_ISDIR(node.passable[0]):  # after a rename, only this tells it from an alias
            with contextlib.suppress(OSError):
                node.mount = node.mount or bind_mounts.mount_id(fd)
        node.identity = node.identity or identity.lasting(node, fd)
        os.close(fd)
        self._open -= 1

    def _reopen(self, node: Node) -> None:
        """Open the node by name, after those of its directories that are closed too."""
        closed: dict[int, Node] = {}
        while node.fd < 0:
            if node.parked or node.parent not in self.by_id or node.id in closed:  # renames at home can leave a cycle of stale parents
                raise OSError(errno.ESTALE, "the file must be looked up again")
            closed[node.id] = node
            node = self.by_id[node.parent]
        for node in reversed(closed.values()):
            with syscalls.with_file_ids(node.user if node.is_on_nfs else None):
                fd = _open_again(node, self.by_id[node.parent].fd)
            if fd < 0:
                self._holds.note_replaced(node)
                raise OSError(errno.ESTALE, "the file is no longer where it was")
            node.fd, node.mount = fd, 0
            self._count_open(node)


def _classify(node: Node) -> None:
    node.filesystem = kind = openers.filesystem(node.fd)
    node.is_remote, node.is_on_nfs = kind in openers.REMOTE, kind == openers.NFS


def _open_again(node: Node, directory: int) -> int:
    """Return a new descriptor for ``node``, or -1 if its name no longer leads to it."""
    with contextlib.ExitStack() as unless_found:
        try:
            unless_found.callback(os.close, fd := os.open(node.name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory))
            if identity.is_file_of(node, fd, os.stat(fd)):
                unless_found.pop_all()
                return fd
        except OSError as e:
            if e.errno not in (errno.ENOENT, errno.ESTALE):
                raise
    return -1
