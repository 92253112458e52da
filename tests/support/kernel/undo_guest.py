"""A guest that changes home's files by requests made here, without a host: thousands of them in a second."""

from __future__ import annotations

import os
import random
import stat
from collections.abc import Callable, Sequence

from mig.homefs import protocol as p
from mig.homefs.mount import Mount
from mig.homefs.operations import Deferred, Request
from mig.homefs.server import HomeServer

NAMES = [b"a", b"b", b"c", b"d"]
BLOCK = 1 << 14


class RequestingGuest:
    """Its changes are drawn from ``chance``; one that home's kernel refuses is none."""

    def __init__(self, server: HomeServer, chance: random.Random, tops: Sequence[str] = ("",)) -> None:
        """``tops``: the trees in which it works."""
        self.mount, self._chance = Mount("test", server), chance
        self._open: list[tuple[int, int]] = []  # node, handle
        self.did: list[str] = []
        self._tops = [self._resolve(top) for top in tops]

    def _resolve(self, path: str) -> int:
        node = 1
        for name in filter(None, os.fsencode(path).split(b"/")):
            node = p.U64.unpack_from(self.do(p.LOOKUP, node, name + b"\0"))[0]
        return node

    def close(self) -> None:
        self.mount.close()

    def do(self, op: int, node: int, body: bytes) -> bytes:
        """One request."""
        q = Request(node=node)
        q.body = memoryview(body)
        reply = self.mount.operations.table[op](q)
        if isinstance(reply, Deferred):
            reply = reply.reply if isinstance(reply.reply, bytes) else reply.reply()
        assert isinstance(reply, bytes)
        return reply

    def change(self) -> None:
        """Anything."""
        what = self._chance.choice(CHANGES)
        try:
            what(self)
            self.did.append(what.__name__)
        except OSError:
            pass
        self.forget_removed()

    def forget_removed(self) -> None:
        """As a host's kernel does, after which home may reuse their inode numbers."""
        nodes = self.mount.nodes
        for number in nodes.by_id.keys() - {node for node, _ in self._open}:
            if not os.stat((node := nodes.get(number)).fd).st_nlink:
                nodes.forget(number, node.lookups)

    # -- where -------------------------------------------------------------------------------------------------------------------------

    def _directory(self) -> int:
        node = self._chance.choice(self._tops) if self._tops[1:] else self._tops[0]
        for _ in range(self._chance.choice((0, 0, 1, 1, 2))):
            found = self._look(node, self._name())
            if found is None or not stat.S_ISDIR(found[1]):
                break
            node = found[0]
        return node

    def _look(self, node: int, name: bytes) -> tuple[int, int] | None:
        try:
            entry = self.do(p.LOOKUP, node, name + b"\0")
        except OSError:
            return None
        return p.U64.unpack_from(entry)[0], p.ATTR.unpack_from(entry, p.ENTRY_OUT.size)[9]

    def _name(self) -> bytes:
        return self._chance.choice(NAMES)

    def _file(self) -> int:
        """A regular file; any other with ``anything``."""
        for _ in range(8):
            found = self._look(self._directory(), self._name())
            if found is not None and stat.S_ISREG(found[1]):
                return found[0]
        raise FileNotFoundError

    def _any(self) -> int:
        found = self._look(self._directory(), self._name())
        if found is None:
            raise FileNotFoundError
        return found[0]

    def _handle(self) -> tuple[int, int]:
        if not self._open or self._chance.random() < 0.3:
            node = self._file()
            flags = self._chance.choice((os.O_RDWR, os.O_WRONLY, os.O_RDWR | os.O_APPEND, os.O_RDWR | os.O_TRUNC))
            self._open.append((node, p.OPEN_OUT.unpack_from(self.do(p.OPEN, node, p.OPEN_IN.pack(flags, 0)))[0]))
        return self._chance.choice(self._open)

    def _range(self) -> tuple[int, int]:
        size = self._chance.choice((1, 100, BLOCK, 3 * BLOCK))
        return self._chance.randrange(6 * BLOCK), self._chance.randint(1, size)

    # -- what ----------------------------------------------------------------------------------------------------------------------------

    def write(self) -> None:
        (node, handle), (offset, size) = self._handle(), self._range()
        flags = self._chance.choice((0, 0, p.WRITE_CACHE))
        self.do(p.WRITE, node, p.READ_IN.pack(handle, offset, size, flags, 0, 0, 0) + self._chance.randbytes(size))

    def allocate(self) -> None:
        (node, handle), (offset, size) = self._handle(), self._range()
        self.do(p.FALLOCATE, node, p.FALLOCATE_IN.pack(handle, offset, size, self._chance.choice((0, 1, 3, 16, 17))))

    def truncate(self) -> None:
        self._set(self._file(), p.FATTR_SIZE, size=self._range()[0])

    def _set(self, node: int, valid: int, size: int = 0, time: int = 0, mode: int = 0, uid: int = 0, gid: int = 0) -> None:
        self.do(p.SETATTR, node, p.SETATTR_IN.pack(valid, 0, 0, size, 0, time, time, 0, 5, 6, 0, mode, 0, uid, gid, 0))

    def chmod(self) -> None:
        self._set(self._any(), p.FATTR_MODE, mode=self._chance.randrange(0o10000))

    def chown(self) -> None:
        self._set(self._any(), p.FATTR_UID | p.FATTR_GID, uid=self._chance.randrange(3), gid=self._chance.randrange(3))

    def utime(self) -> None:
        self._set(self._any(), p.FATTR_MTIME | p.FATTR_ATIME, time=self._chance.randrange(1 << 30))

    def set_xattr(self) -> None:
        value = self._chance.randbytes(self._chance.randrange(40))
        self.do(p.SETXATTR, self._any(), p.XATTR_IN.pack(len(value), 0) + b"user." + self._name() + b"\0" + value)

    def remove_xattr(self) -> None:
        self.do(p.REMOVEXATTR, self._any(), b"user." + self._name() + b"\0")

    def create(self) -> None:
        flags = os.O_RDWR | os.O_CREAT | self._chance.choice((0, os.O_TRUNC, os.O_EXCL))
        out = self.do(p.CREATE, self._directory(), p.CREATE_IN.pack(flags, 0o666, 0o22, 0) + self._name() + b"\0")
        node, handle = p.U64.unpack_from(out)[0], p.OPEN_OUT.unpack_from(out, p.ENTRY_SIZE)[0]
        if stat.S_ISREG(p.ATTR.unpack_from(out, p.ENTRY_OUT.size)[9]):
            self._open.append((node, handle))
        else:  # a kernel would not use it
            self.do(p.RELEASE, node, p.RELEASE_IN.pack(handle, 0, 0, 0))

    def mkdir(self) -> None:
        self.do(p.MKDIR, self._directory(), p.MKDIR_IN.pack(0o755, 0) + self._name() + b"\0")

    def mknod(self) -> None:
        kind = self._chance.choice((stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFREG))
        self.do(p.MKNOD, self._directory(), p.MKNOD_IN.pack(kind | 0o644, 0, 0, 0) + self._name() + b"\0")

    def symlink(self) -> None:
        self.do(p.SYMLINK, self._directory(), self._name() + b"\0target\0")

    def link(self) -> None:
        self.do(p.LINK, self._directory(), p.U64.pack(self._file()) + self._name() + b"\0")

    def unlink(self) -> None:
        self.do(p.UNLINK, self._directory(), self._name() + b"\0")

    def rmdir(self) -> None:
        self.do(p.RMDIR, self._directory(), self._name() + b"\0")

    def rename(self) -> None:
        flags = self._chance.choice((0, 0, 0, 1, 2))
        body = p.U64.pack(self._directory()) + p.U32.pack(flags) + bytes(4) + self._name() + b"\0" + self._name() + b"\0"
        self.do(p.RENAME2, self._directory(), body)

    def release(self) -> None:
        if self._open:
            node, handle = self._open.pop(self._chance.randrange(len(self._open)))
            self.do(p.RELEASE, node, p.RELEASE_IN.pack(handle, 0, 0, 0))


G = RequestingGuest
CHANGES: list[Callable[[RequestingGuest], None]] = [
    G.write, G.write, G.write, G.allocate, G.truncate, G.chmod, G.chown, G.utime, G.set_xattr, G.remove_xattr, G.create, G.create, G.mkdir,
    G.mkdir, G.mknod, G.symlink, G.link, G.unlink, G.unlink, G.rmdir, G.rename, G.rename, G.rename, G.release,
]  # fmt: skip
