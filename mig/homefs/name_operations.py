"""The handlers of the FUSE requests that look up, make, rename and remove names (:mod:`mig.homefs.operations`)."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.arrival import Arrival
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, InOrder, NameTaken, Request
from mig.homefs.special import private_mounts
from mig.homefs.special.service_sockets import SocketProxies
from mig.homefs.special.synthetic import SyntheticFiles
from mig.kernel import inotify, syscalls
from mig.kernel.syscalls import RENAME_EXCHANGE


class NameOperations:
    """The handlers of one mount for requests that concern names."""

    def __init__(
        self, nodes: NodeTable, synthetic: SyntheticFiles, in_order: InOrder, proxies: SocketProxies, warn: Callable[[str], None]
    ) -> None:
        self.arrival = Arrival()
        self.nodes, self.synthetic, self.in_order, self._proxies = nodes, synthetic, in_order, proxies
        self.warn = warn  # tells the guest's user
        self._private: set[tuple[int, bytes]] = set()  # the mount points of which it has been warned

    def lookup(self, r: Request) -> bytes | Deferred:
        self.nodes.check_revalidation(r.node, name := component(r.body))
        try:
            entry = self.nodes.lookup(r.node, name, automount=True)
        except PermissionError:
            self._check_private(r, name)
            raise
        node = self.nodes.by_id.get(p.U64.unpack_from(entry)[0])
        if node is not None and node.regular:
            self.nodes.entry_credit.earn(r.node, name)
        if node is None or not node.socket or self.arrival.is_keepers(r.uid):  # the offer could reach the previous keeper
            return entry
        is_denied = False

        def begin(answer: Callable[[], None]) -> None:
            def heard(denied: bool) -> None:
                nonlocal is_denied
                is_denied = denied
                self.in_order(answer)

            tid = r.pid if r.uid else 0  # the keeper cannot answer while it waits for a request of its own
            self._proxies.found(node.id, self.nodes.get(node.id).fd, self.nodes.known_path(node.id), tid, heard)

        def reply() -> bytes:
            if not is_denied:
                return entry
            self.nodes.forget(node.id, 1)
            raise OSError(errno.EACCES, "no write permission for that socket")

        return Deferred(begin, reply)

    def _check_private(self, r: Request, name: bytes) -> None:
        if not private_mounts.is_private(self.nodes.get(r.node).fd, name, r.uid):
            return
        r.cache &= ~p.WOULD_CACHE  # the mount's next guest needs its own warning
        if (r.node, name) not in self._private:
            self._private.add((r.node, name))
            self.warn(private_mounts.warning(os.path.join(self.nodes.known_path(r.node), os.fsdecode(name))))

    def readlink(self, r: Request) -> bytes:
        node = self.nodes.get(r.node)
        self.nodes.check_not_stale(node)
        return os.readlink(b"", dir_fd=node.fd)

    def symlink(self, r: Request) -> bytes:
        name = component(r.body)
        os.symlink(p.name_at(r.body, len(name) + 1), name, dir_fd=(directory := self.nodes.directory(r.node)).fd)
        r.changes = ((directory.key, inotify.IN_CREATE, name),)
        return self._made(r, name, stat.S_IFLNK)

    def mknod(self, r: Request) -> bytes:
        mode, rdev, umask, _ = p.MKNOD_IN.unpack_from(r.body)
        name = component(r.body, p.MKNOD_IN.size)
        if self.is_toolbox(r.node):
            return self.nodes.alias_entry(self._proxies.node(name))
        # the thread has an umask of its own: home applies it, or the directory's default ACL instead
        os.umask(umask)
        os.mknod(name, mode, os.makedev(rdev >> 8 & 0xFFF, rdev & 0xFF | rdev >> 12 & 0xFFF00), dir_fd=self.nodes.directory(r.node).fd)
        return self._made(r, name, stat.S_IFMT(mode))

    def is_toolbox(self, node: int) -> bool:
        """Return whether ``node`` is the synthetic directory ``/.cell``, which holds no file of home."""
        return self.nodes.get(node).key == self.synthetic.toolbox

    def mkdir(self, r: Request) -> bytes:
        mode, umask = p.MKDIR_IN.unpack_from(r.body)
        name = component(r.body, p.MKDIR_IN.size)
        os.umask(umask)
        os.mkdir(name, mode, dir_fd=(directory := self.nodes.directory(r.node)).fd)
        r.changes = ((directory.key, inotify.IN_CREATE | inotify.IN_ISDIR, name),)
        return self._made(r, name, stat.S_IFDIR)

    def _made(self, r: Request, name: bytes, file_type: int) -> bytes:
        """Return the entry of the name that ``r`` has created.  Raises :class:`NameTaken` if that leads to no file of its type."""
        self.nodes.changed(r.node)
        try:
            entry = self.nodes.lookup(r.node, name)
        except OSError as e:
            raise NameTaken(self.nodes.unused_entry(file_type)) from e
        if stat.S_IFMT(p.mode_of(entry)) != file_type:
            self.nodes.forget(p.U64.unpack_from(entry)[0], 1)
            raise NameTaken(self.nodes.unused_entry(file_type))
        return entry

    def unlink(self, r: Request) -> bytes:
        name = component(r.body)
        is_known = self.nodes.cached_child(r.node, name)  # or the host needs an invalidation for the file that loses a link
        directory = self.nodes.own(r.node)
        self.nodes.change_names(partial(os.unlink, name, dir_fd=directory.fd), (r.node, name))
        if is_known:
            r.changes = ((directory.key, inotify.IN_DELETE, name),)
        return b""

    def rmdir(self, r: Request) -> bytes:
        name = component(r.body)
        self.nodes.change_names(partial(os.rmdir, name, dir_fd=self.nodes.own(r.node).fd), (r.node, name))
        return b""

    def rename(self, r: Request) -> bytes:
        return self._rename(r, p.U64.size, 0)

    def rename2(self, r: Request) -> bytes:
        return self._rename(r, p.U64.size + 8, p.U32.unpack_from(r.body, p.U64.size)[0])

    def _rename(self, r: Request, offset: int, flags: int) -> bytes:
        (new_parent,) = p.U64.unpack_from(r.body)
        old = component(r.body, offset)
        new = component(r.body, offset + len(old) + 1)
        source, target = (r.node, old), (new_parent, new)
        moves = [(source, target), (target, source)] if flags & RENAME_EXCHANGE else [(source, target)]
        moved, replaced = self.nodes.dentry(*source), self.nodes.dentry(*target)
        rename = partial(syscalls.renameat2, self.nodes.own(r.node).fd, old, self.nodes.watched(new_parent).fd, new, flags)
        self.nodes.change_names(rename, source, target, moves=moves)
        self.nodes.renamed(new_parent, new, moved)
        if flags & RENAME_EXCHANGE:
            self.nodes.renamed(r.node, old, replaced)
        return b""

    def link(self, r: Request) -> bytes:
        (old,) = p.U64.unpack_from(r.body)
        name = component(r.body, p.U64.size)
        file_type = stat.S_IFMT(self.nodes.get(old).passable[0])
        with self.nodes.replacing_attributes(old):
            self.nodes.on_any_mount(old, lambda path: os.link(path, name, dst_dir_fd=self.nodes.directory(r.node).fd, follow_symlinks=True))
            return self._made(r, name, file_type)


def component(body: memoryview, offset: int = 0) -> bytes:
    """Return the name at ``offset`` in a request.  Raises ``OSError`` (``EINVAL``) unless it is a single, ordinary path component."""
    name = p.name_at(body, offset)
    if b"/" in name or name in (b".", b"..", b""):
        raise OSError(errno.EINVAL, "not a name in a directory")
    return name
