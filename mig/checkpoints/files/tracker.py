"""Track, from a mount's FUSE requests, which files a job reads and which it keeps in /tmp."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import re
import stat
import threading
from collections.abc import Callable, Iterator
from functools import partial

from mig.checkpoints.files.accesses import Writer
from mig.checkpoints.files.entry import SMALL, Entry, digest
from mig.checkpoints.files.hasher import Hasher
from mig.checkpoints.files.removed import RemovedFiles
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.operations import Deferred, Operations, Request
from mig.homefs.undo.rollback.rights import User, reading
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.kernel import syscalls
from mig.os_errors import suppress_unless_shortage

_SYSTEM = re.compile(
    rb"/(proc|sys|var/cache|var/lib/sss|\.cell)/|/dev/(?!shm/)|/run/(?!user/|media/)|/etc/alternatives/"
    rb"|/etc/(ld\.so\.cache|resolv\.conf|hosts|passwd|group|localtime|mtab)$"
)
"""Paths that do not count as inputs: system state."""
_LIBRARY = re.compile(rb"/(usr/)?lib(64)?/.*\.so(\.|$)")
"""The distribution's libraries.  If a new process has loaded one, its upgrade causes a warning, but does not prevent a restart."""
_BYTECODE = re.compile(rb"(.*/)__pycache__/([^./]+)\.[^/]*")
"""Paths of Python bytecode, which any run of Python may replace.  The source file is tracked instead."""
_MOST_MOVED_IN = 10_000
"""Names to track in a directory that is moved into /tmp.  It is more than a manifest takes, which therefore records the excess."""
_DELETED = b" (deleted)"
_Note = Callable[[Operations, Request, int, bytes], None]
"""A callback that runs after a request has succeeded, with its node and its reply."""


class Tracker:
    """The access tracker of one guest, shared by all its mounts.  ``root`` is the directory that is served.

    ``user`` returns the guest's user.  ``report`` gets a message when the guest's result is in doubt.
    """

    def __init__(self, root: bytes, user: Callable[[], User], report: Callable[[str], None]) -> None:
        self.root = root.rstrip(b"/")
        self.log = Writer()
        self.hasher = Hasher(user, self._hashed)
        self.removed = RemovedFiles(report)
        self.unhashed: set[tuple[int, int]] = set()
        """The files in recent manifests that have no digest of their whole contents."""
        self._scratch: set[bytes] = set()
        self.guesses: set[bytes] = set()
        """Temporary paths that the job may have created before tracking began, and has not used since."""
        self._lock = threading.Lock()
        self._read: set[tuple[int, ...]] = set()
        self._changed: set[tuple[int, int]] = set()

    def begin_generation(self) -> None:
        """Forget which files are already logged, because a new log file starts."""
        self._read, self._changed = set(), set()

    def scratch(self) -> list[bytes]:
        """Return the paths in /tmp and similar directories that the guest has used, and then the guesses."""
        with self._lock:
            return [*self._scratch, *self.guesses]

    def add(self, path: bytes) -> None:
        """Remember ``path`` if a boot would remove it.  That never applies to a guard's replica."""
        if not self.root and is_volatile(path):
            with self._lock:
                self._scratch.add(path)
                while self.guesses and path:
                    self.guesses.discard(path)
                    path = path.rpartition(b"/")[0]

    def discard(self, path: bytes) -> None:
        """Forget a temporary path that no longer exists."""
        with self._lock:
            self._scratch.discard(path)
            self.guesses.discard(path)

    def path(self, fd: int) -> tuple[bytes, bool]:
        """Return the path under which the guest knows the file ``fd``, and whether the file still has that name."""
        with syscalls.as_root():
            path = os.readlink(b"/proc/self/fd/%d" % fd)
        is_named = not path.endswith(_DELETED) or _leads_to(path, fd)  # a real name may end like that too
        return (path if is_named else path.removesuffix(_DELETED)).removeprefix(self.root), is_named

    def wrap(self, table: Table, o: Operations, *, is_root: bool) -> Table:
        """Return ``table`` with tracking handlers.  Unless the guest ``is_root``, root's requests come from a restore and are not
        tracked.
        """

        def then(op: int, note: _Note) -> Do:
            do = table[op]

            def tracked(q: Request) -> bytes | int | Deferred:
                node = q.node  # CREATE changes it
                reply = do(q)
                if q.uid or is_root:
                    answer = reply.reply if isinstance(reply, Deferred) else reply
                    with self._unless_too_long(reads=op in (p.OPEN, p.READLINK)):
                        note(o, q, node, answer if isinstance(answer, bytes) else b"")
                return reply

            return tracked

        notes: dict[int, _Note] = {
            p.OPEN: self._opened, p.OPENDIR: self._opened_directory, p.READLINK: self._followed, p.CREATE: self._created,
            p.READDIR: self._listed, p.READDIRPLUS: self._listed,
            p.SETATTR: self._set, p.FALLOCATE: self._wrote, p.MKDIR: partial(self._named, p.MKDIR_IN.size),
            p.MKNOD: partial(self._named, p.MKNOD_IN.size), p.SYMLINK: partial(self._named, 0), p.LINK: partial(self._named, p.U64.size),
            p.RENAME: partial(self._renamed, p.U64.size), p.RENAME2: partial(self._renamed, p.U64.size + 8),
        }  # fmt: skip
        write = table[p.WRITE]

        def written(q: Request) -> bytes | int | Deferred:  # pages of a mapping are written in root's name
            self._change(o.handles.file(p.U64.unpack_from(q.body)[0]).key)
            return write(q)

        lookup = table[p.LOOKUP]

        def looked_up(q: Request) -> bytes | int | Deferred:
            if self.removed.paths and (q.uid or is_root):
                with self._unless_too_long(reads=False):
                    self.removed.looked_up(self._child(o, q.node, p.name_at(q.body, 0)))
            return lookup(q)

        return table | {op: then(op, note) for op, note in notes.items()} | {p.WRITE: written, p.LOOKUP: looked_up}

    @contextlib.contextmanager
    def _unless_too_long(self, *, reads: bool) -> Iterator[None]:
        """Let a request succeed although the kernel does not tell its path.  If it ``reads`` the file, no restart can verify that."""
        try:
            yield
        except OSError as e:
            if e.errno != errno.ENAMETOOLONG:
                raise
            if reads and self.log.on and () not in self._read:
                self._read.add(())
                self.log.add("incomplete")

    def _hashed(self, e: Entry, whole: bytes) -> None:
        if self.log.on:
            self.log.add("hashed", e.version, whole)

    def _change(self, key: tuple[int, int]) -> None:
        if key not in self._changed and self.log.on:
            self._changed.add(key)
            self.log.add("changed", *key)
            if key in self.unhashed:  # nothing else could explain its new ctime after a power failure
                self.log.sync()

    def _wrote(self, o: Operations, q: Request, node: int, reply: bytes) -> None:
        self._change(o.nodes.get(node).key)

    def _set(self, o: Operations, q: Request, node: int, reply: bytes) -> None:
        if p.SETATTR_IN.unpack_from(q.body)[0] & (p.FATTR_SIZE | p.FATTR_MTIME):
            self._wrote(o, q, node, reply)

    def _created(self, o: Operations, q: Request, node: int, reply: bytes) -> None:
        self._wrote(o, q, q.node, reply)
        if is_volatile(path := self._child(o, node, p.name_at(q.body, p.CREATE_IN.size))):
            self._give_name(path)

    def _opened_directory(self, o: Operations, q: Request, node: int, reply: bytes) -> None:
        self.add(self.path(o.nodes.get(node).fd)[0])
        if p.OPEN_IN.unpack_from(q.body)[0] & os.O_DIRECTORY:  # the names may come along; SQLite opens its directory only for fsync
            self._listed(o, q, node, reply)

    def _listed(self, o: Operations, q: Request, node: int, reply: bytes) -> None:
        if self.removed.paths:
            self.removed.listed(self.path(o.nodes.get(node).fd)[0])

    def _opened(self, o: Operations, q: Request, node: int, reply: bytes) -> None:
        if not reply or (f := o.handles.files.get(p.U64.unpack_from(reply)[0])) is None:
            return
        if f.flags & os.O_TRUNC:
            self._change(f.key)
        path, named = self.path(f.fd)
        if not named:
            return
        self.add(path)
        if f.flags & os.O_ACCMODE == os.O_WRONLY or f.generated or f.key in self._changed or not self.log.on or _SYSTEM.match(path):
            return
        if _LIBRARY.match(path):
            if f.key not in self._read:
                self._read.add(f.key)
                self.log.add("loaded", path, (st := os.fstat(f.fd)).st_size, st.st_mtime_ns)
            return
        if not (m := _BYTECODE.fullmatch(path)):
            self._log_read(path, f.fd)
            return
        source = None
        with suppress_unless_shortage(), contextlib.suppress(BlockingIOError):  # it has none that the guest could read, or that is leased
            source = open(self.root + (path := m[1] + m[2] + b".py"), "rb", opener=_plainly)  # noqa: SIM115
        if source is not None:
            with source:
                self._log_read(path, source.fileno())

    def _log_read(self, path: bytes, fd: int) -> None:
        st = os.fstat(fd)
        if stat.S_ISREG(st.st_mode) and (st.st_dev, st.st_ino) not in self._read:
            e = Entry.settled(path, fd)
            e.whole = e.size <= SMALL
            try:
                e.digest = digest(fd, e.size, whole=e.whole)
            except OSError:  # the guest gets that error when it reads; size and mtime remain to be compared
                e.whole = False
            if e.digest and not e.whole:
                self.hasher.complete(e, fd)
            self._read.add((e.dev, e.ino))
            self.log.add("read", e.to_map())

    def _followed(self, o: Operations, q: Request, node: int, reply: bytes) -> None:
        link = o.nodes.get(node)
        if link.key in self._read:
            return
        path, named = self.path(link.fd)
        self.add(path)
        if named and self.log.on and not _SYSTEM.match(path) and not _LIBRARY.match(path):
            e = Entry.of(path, os.stat(link.fd))
            e.target = reply
            self._read.add(link.key)
            self.log.add("read", e.to_map())

    def _child(self, o: Operations, directory: int, name: bytes) -> bytes:
        return self.path(o.nodes.get(directory).fd)[0].rstrip(b"/") + b"/" + name

    def _named(self, offset: int, o: Operations, q: Request, node: int, reply: bytes) -> None:
        self._give_name(self._child(o, node, p.name_at(q.body, offset)))

    def _give_name(self, path: bytes) -> None:
        self.add(path)
        if self.log.on:
            self.log.add("named", path)

    def _renamed(self, offset: int, o: Operations, q: Request, node: int, reply: bytes) -> None:
        old_name = p.name_at(q.body, offset)
        old = self._child(o, node, old_name)
        new = self._child(o, p.U64.unpack_from(q.body)[0], p.name_at(q.body, offset + len(old_name) + 1))
        if self.log.on and is_volatile(old):
            self.log.add("moved", old)
        self._give_name(old)  # of an exchange
        self._give_name(new)
        moves = [(a + b"/", b + b"/") for a, b in ((old, new), (new, old)) if is_volatile(b) and os.path.isdir(self.root + b)]
        for path in self.scratch() if moves else ():
            for source, target in moves:
                if path.startswith(source):
                    self.add(target + path.removeprefix(source))
        for source, target in moves:
            if not (self.root or is_volatile(source) or os.path.islink(target[:-1])):
                below = (os.path.join(above, name) for above, directories, files in os.walk(target) for name in directories + files)
                for path in itertools.islice(below, _MOST_MOVED_IN):
                    self.add(path)


def _leads_to(path: bytes, fd: int) -> bool:
    try:
        return os.path.samestat(reading(lambda: os.lstat(path)), os.stat(fd))
    except OSError:
        return False


def _plainly(path: bytes | str, flags: int) -> int:
    return syscalls.open_directly(os.fsencode(path), flags | os.O_NONBLOCK)
