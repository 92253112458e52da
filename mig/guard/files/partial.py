"""Serve a guard's incomplete replica of home's files (:mod:`mig.guard.files.build_tree`), filling blanks on demand.

A missing part must never look nonexistent or empty.  Files without contents and directories without entries are marked with an extended
attribute.  Before the guest accesses one, it is filled from this node's own disk if that has the same file.  Otherwise the guest blocks,
and the missing path is reported.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import os
import stat
import threading
from collections.abc import Callable

import msgpack

from mig.checkpoints.files.marks import BLANK, FILLED, LACKING, LISTED, MADE, MORE, Listed
from mig.guard.files import local_copies
from mig.guard.files.contents import digest
from mig.guard.files.origins import Origins, home_keys
from mig.guard.files.scan import stat_file
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.credentials import Credentials
from mig.homefs.guest import Key
from mig.homefs.mount import Mount
from mig.homefs.node import Node
from mig.homefs.operations import RENAME_EXCHANGE, Deferred, Request
from mig.homefs.server import HomeServer
from mig.kernel import libc, procfs, syscalls

Lacks = Callable[[str, Callable[[bool], None]], None]
"""A function that reports a missing path.  Its callback runs in any thread: with True when the file has arrived, False if the guest
exits.  A NUL and another path follow if the tree has the missing directory under that one.
"""


class BlankFiller:
    """The layer of a mount's dispatch table that fills blanks before a request uses them."""

    def __init__(self, server: HomeServer, mount: Mount, lacks: Lacks) -> None:
        self._server, self._nodes, self._log, self._lacks = server, mount.nodes, server.undo_log, lacks
        self._root = os.fsencode(os.readlink(f"/proc/self/fd/{server.root_fd}")).rstrip(b"/")
        self._whole = set[int]()
        """Nodes of directories that are known to be complete."""
        self._filling = threading.Lock()
        self._snapshot: Origins | None = None

    @classmethod
    def of(cls, lacks: Lacks) -> Callable[[HomeServer, Mount], BlankFiller]:
        """Return a factory that creates this layer for each mount of a server."""

        def layer(server: HomeServer, mount: Mount) -> BlankFiller:
            if not server.number_owners.origins:
                server.number_owners.origins = home_keys(os.readlink(f"/proc/self/fd/{server.root_fd}"))
            return cls(server, mount, lacks)

        return layer

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with handlers that first fill the blanks that they need."""
        table = table | {op: self._on_one_device(table[op]) for op in (p.LINK, p.RENAME, p.RENAME2)}
        return table | {
            p.LOOKUP: self._inside(table[p.LOOKUP], named=True), p.OPENDIR: self._inside(table[p.OPENDIR], named=False),
            p.OPEN: self._opens(table[p.OPEN]), p.SETATTR: self._resizes(table[p.SETATTR]), p.LISTXATTR: self._lists(table[p.LISTXATTR]),
            p.GETXATTR: _hidden(table[p.GETXATTR], p.XATTR_IN.size), p.SETXATTR: _hidden(table[p.SETXATTR], p.XATTR_IN.size),
            p.REMOVEXATTR: _hidden(table[p.REMOVEXATTR], 0),
            **{op: self._removes(op, table[op]) for op in (p.RMDIR, p.RENAME, p.RENAME2)},
        }  # fmt: skip

    # -- requests --------------------------------------------------------------------------------------------------------------------

    def _inside(self, do: Do, *, named: bool) -> Do:
        """Wrap a handler that needs a directory's entries.  ``named``: the request is for one name in it."""

        def looks(q: Request) -> bytes | int | Deferred:
            if q.node not in self._whole:
                node = self._nodes.get(q.node)
                if (made := _mark(node)) is not None and not self._fill(node, made):
                    path = self._path(node)
                    return self._wait(looks, q, b"%s/%s" % (path.rstrip(b"/"), p.name_at(q.body)) if named else path, self._alias(node))
                self._whole.add(q.node)
            return do(q)

        return looks

    def _on_one_device(self, do: Do) -> Do:
        """Wrap a handler for a link or rename, so that it fails between two file systems of home, which could not repeat it."""

        def stays(q: Request) -> bytes | int | Deferred:
            if (other := p.U64.unpack_from(q.body)[0]) != q.node:
                with syscalls.as_root():
                    origins = self._origins()
                    paths = [os.fsencode(procfs.readlink(f"/proc/self/fd/{self._nodes.get(node).fd}")) for node in (other, q.node)]
                points = {origins.mount_point(path.removeprefix(self._root)) for path in paths if path.startswith(self._root)}
                if len(points) > 1:
                    raise OSError(errno.EXDEV, "these are two file systems at home")
            return do(q)

        return stays

    def _removes(self, op: int, do: Do) -> Do:
        """Wrap a handler that removes or replaces a directory only if that is empty, as any blank seems to be."""

        def removes(q: Request) -> bytes | int | Deferred:
            above, at = q.node, 0
            if op == p.RENAME2 and p.U32.unpack_from(q.body, p.U64.size)[0] & RENAME_EXCHANGE:
                return do(q)
            if op != p.RMDIR:
                above, at = p.U64.unpack_from(q.body)[0], p.U64.size + 8 * (op == p.RENAME2)
                at += len(p.name_at(q.body, at)) + 1
            try:
                st = os.lstat(p.name_at(q.body, at), dir_fd=self._nodes.get(above).fd)
            except (FileNotFoundError, PermissionError):
                return do(q)
            number = stat.S_ISDIR(st.st_mode) and self._nodes.number((st.st_dev, st.st_ino))  # the host has looked it up
            if number and (made := _mark(node := self._nodes.get(number))) is not None and not self._fill(node, made):
                return self._wait(removes, q, self._path(node), self._alias(node))
            return do(q)

        return removes

    def _opens(self, do: Do) -> Do:
        def opens(q: Request) -> bytes | int | Deferred:
            return self._needs(opens, do, q, empties=bool(p.OPEN_IN.unpack_from(q.body)[0] & os.O_TRUNC))

        return opens

    def _resizes(self, do: Do) -> Do:
        def resizes(q: Request) -> bytes | int | Deferred:
            valid, _, _, size, *_ = p.SETATTR_IN.unpack_from(q.body)
            return self._needs(resizes, do, q, empties=not size) if valid & p.FATTR_SIZE else do(q)

        return resizes

    def _needs(self, again: Do, do: Do, q: Request, *, empties: bool) -> bytes | int | Deferred:
        """Run ``do`` once the file has its contents, which are not needed if the request ``empties`` it."""
        node = self._nodes.get(q.node)
        made = _mark(node) if node.regular else None
        if made is None:
            return do(q)
        if not empties:
            return do(q) if self._fill(node, made) else self._wait(again, q, self._path(node))
        reply = do(q)
        self._is_whole(node)
        return reply

    def _lists(self, do: Do) -> Do:
        mark = BLANK.encode() + b"\0"

        def lists(q: Request) -> bytes | int | Deferred:
            if _mark(self._nodes.get(q.node)) is None:
                return do(q)
            size, rest = p.XATTR_IN.unpack_from(q.body)
            q.body = memoryview(p.XATTR_IN.pack(1 << 16, rest))
            names = do(q)
            assert isinstance(names, bytes)
            names = names.replace(mark, b"")
            if size and len(names) > size:
                raise OSError(errno.ERANGE, "the value is longer than the buffer")
            return names if size else p.XATTR_OUT.pack(len(names), 0)

        return lists

    # -- filling ---------------------------------------------------------------------------------------------------------------------

    def _beside(self, name: str) -> bytes:
        return os.path.dirname(self._root) + b"/" + os.fsencode(name)

    def _path(self, node: Node) -> bytes:
        """Return a blank's path at home.  Its present path may be another file's there."""
        with syscalls.as_root():
            if (path := self._origins().paths.get(node.key[1])) is None:  # an older version has not recorded it
                path = os.readlink(b"/proc/self/fd/%d" % node.fd).removeprefix(self._root)
        return path or b"/"

    def _alias(self, node: Node) -> bytes | None:
        """Return the path under which the tree already has a blank directory, of which a second copy would miss the job's changes."""
        with syscalls.as_root():
            return None if node.regular else self._origins().filled_alias(node.key[1])

    def _origins(self) -> Origins:
        if self._snapshot is None or self._snapshot.is_stale:
            self._snapshot = Origins(os.fsdecode(self._root))
        return self._snapshot

    def _fill(self, node: Node, made: bytes) -> bool:
        """Fill a blank from this node's own disk or from a later fetch.  Returns False if neither has the same file."""
        with self._filling, syscalls.as_root():
            if _mark(node) is None:
                return True
            if self._alias(node) or not (copy := self._source(node, made)):
                return False
            with self._log.own_change(node.key, node.fd):
                path, st = f"/proc/self/fd/{node.fd}", os.stat(node.fd)
                copy(path)
                os.chmod(path, st.st_mode & 0o7777)  # writing has cleared bits
                os.utime(path, ns=(st.st_atime_ns, st.st_mtime_ns))
                os.removexattr(path, BLANK)
        return True

    def _source(self, node: Node, made: bytes) -> Callable[[str], None] | None:
        """Return a function that fills the blank, or None if there is no source."""
        path, (size, mode, mtime) = self._path(node), MADE.unpack(made)
        if node.regular and (fd := local_copies.opened(path, size=size, mode=mode, mtime=mtime)) >= 0:
            return functools.partial(self._copy, fd, size)
        for laid in sorted(glob.glob(self._beside(MORE) + b"/*/laid"), reverse=True):
            tree = os.path.dirname(laid) + b"/tree"
            try:
                fd = syscalls.open_directly(tree + path, os.O_RDONLY | os.O_CLOEXEC)
            except OSError:
                continue
            if _mark_of(fd) is None and (not node.regular or os.fstat(fd).st_size == size):
                return functools.partial(self._copy, fd, size) if node.regular else functools.partial(self._list, fd, tree, node)
            os.close(fd)
        return None

    def _copy(self, source: int, size: int, path: str) -> None:
        """Fill the file at ``path`` from ``source``, and record its checksum, by which home later tells whether others have changed it."""
        with open(source, "rb"), open(path, "r+b") as to:
            local_copies.copy(source, fd := to.fileno(), size)
            name = FILLED.format(inode=os.fstat(fd).st_ino, born=libc.birth_time_of(fd))
            os.makedirs(self._beside(MORE), exist_ok=True)
            with open(self._beside(f"{MORE}/{name}"), "wb") as f:
                f.write(digest(local_copies.digests(fd, size)))

    def _list(self, source: int, tree: bytes, node: Node, path: str) -> None:
        """Create blanks in the directory ``node`` for the entries of ``source`` in the fetched ``tree``, and record them."""
        listed, first = list[bytes](), dict[Key, str]()
        try:
            keys = (origins := self._origins()).keys_of(os.fsdecode(tree))
            for name in os.listdir(source):
                st, to = os.lstat(there := f"/proc/self/fd/{source}/{name}"), f"{path}/{name}"
                key, is_regular = keys[st.st_dev, st.st_ino], stat.S_ISREG(st.st_mode)
                if is_regular and first.setdefault(key, to) != to:
                    with contextlib.suppress(FileExistsError):  # of an earlier try
                        os.link(first[key], to)
                elif not (is_regular and origins.link(key, st, node.fd, name)):
                    _make_blank(there, st, to)
                fact = stat_file(os.fsencode(there))
                record = Listed(
                    node.key[1], os.fsencode(name), os.lstat(to).st_ino, st.st_mode, st.st_size, st.st_mtime_ns, fact.target,
                    libc.birth_time(to), key, st.st_uid, st.st_gid, tuple(x for x in fact.xattrs.items() if x[0] != BLANK.encode()),
                )  # fmt: skip
                listed.append(msgpack.packb(record))
            with open(self._beside(LISTED), "ab") as f:
                f.write(b"".join(listed))
        finally:
            os.close(source)

    def _is_whole(self, node: Node) -> None:
        with syscalls.as_root(), self._log.own_change(node.key, node.fd):
            os.removexattr(f"/proc/self/fd/{node.fd}", BLANK)

    # -- waiting ---------------------------------------------------------------------------------------------------------------------

    def _wait(self, do: Do, q: Request, path: bytes, alias: bytes | None = None) -> Deferred:
        """Report ``path`` as missing, and return a deferred reply that repeats the request once it has arrived.

        A directory with an ``alias`` (:meth:`_alias`) never arrives.
        """
        again = Request(q.node, q.unique, q.uid, q.pid, body=memoryview(bytes(q.body)), buffer=memoryview(b""))
        who = syscalls.setfsuid(-1), syscalls.setfsgid(-1)
        there = True

        def begin(answer: Callable[[], None]) -> None:
            def comes(yes: bool) -> None:
                nonlocal there
                there = yes
                threading.Thread(target=answer, name="filled", daemon=True).start()

            if alias:
                self._lacks(os.fsdecode(path + b"\0" + alias), comes)
                return
            with syscalls.as_root(), open(self._beside(LACKING), "ab") as f:
                f.write(path + b"\0")
            self._lacks(os.fsdecode(path), comes)

        def reply() -> bytes:
            if not there:
                raise OSError(errno.EIO, "the guest has ended")
            Credentials(self._server.groups, self._server.guest).become(*who)
            return _now(do(again))

        return Deferred(begin, reply)


def _hidden(do: Do, at: int) -> Do:
    """Wrap an xattr handler so that it hides the blank marker.  ``at`` is the offset of the attribute's name in the request."""

    def hides(q: Request) -> bytes | int | Deferred:
        if p.name_at(q.body, at) == BLANK.encode():
            raise OSError(errno.ENODATA, "no such attribute")
        return do(q)

    return hides


def _now(reply: bytes | int | Deferred) -> bytes:
    while isinstance(reply, Deferred):
        done = threading.Event()
        reply.begin(done.set)
        done.wait()
        reply = reply.reply if isinstance(reply.reply, bytes) else reply.reply()
    assert isinstance(reply, bytes)
    return reply


def _make_blank(source: str, st: os.stat_result, to: str) -> None:
    with contextlib.suppress(FileExistsError):  # of an earlier try
        if stat.S_ISDIR(st.st_mode):
            os.mkdir(to)
        elif stat.S_ISLNK(st.st_mode):
            os.symlink(os.readlink(source), to)
        else:
            os.mknod(to, st.st_mode)
    if stat.S_ISREG(st.st_mode):
        os.truncate(to, st.st_size)
    os.chown(to, st.st_uid, st.st_gid, follow_symlinks=False)
    if stat.S_ISREG(st.st_mode) or stat.S_ISDIR(st.st_mode):
        for inherited in {"system.posix_acl_access", "system.posix_acl_default"}.intersection(os.listxattr(to)):
            os.removexattr(to, inherited)
        for attribute in os.listxattr(source):
            os.setxattr(to, attribute, os.getxattr(source, attribute))
        os.setxattr(to, BLANK, MADE.pack(st.st_size, st.st_mode, st.st_mtime_ns))
        os.chmod(to, st.st_mode & 0o7777)
    os.utime(to, ns=(st.st_atime_ns, st.st_mtime_ns), follow_symlinks=False)


def _mark(node: Node) -> bytes | None:
    """Return the value of a node's blank marker, or None if the node is complete."""
    return _mark_of(node.fd)


def _mark_of(fd: int) -> bytes | None:
    try:
        with syscalls.as_root():
            return os.getxattr(f"/proc/self/fd/{fd}", BLANK)
    except OSError as e:
        if e.errno in (errno.ENODATA, errno.EPERM):  # EPERM: neither a file nor a directory
            return None
        raise
