"""A host that sends hand-made FUSE requests to the file server."""

from __future__ import annotations

import itertools
import os
import socket

from mig import wire
from mig.homefs import protocol as p
from tests.support.kernel.homefs_host import Home

USER, OTHER, ROOT = 1000, 1001, 0


class Doctored:
    """One mount of a host that says what it likes about who asks."""

    def __init__(self, home: Home) -> None:
        self.home, self.unique = home, itertools.count(1)
        self.sock = socket.create_connection(("127.0.0.1", home.port))
        self.sock.sendall(p.GREETING.pack(home.token, p.REQUESTS, os.urandom(16)))
        assert wire.recv_exact(self.sock, 4) == p.ACCEPTED

    def ask(self, op: int, uid: int, node: int, body: bytes, gid: int | None = None) -> bytes:
        """The reply's body; raises ``OSError`` with the errno that came."""
        unique, gid = next(self.unique), uid if gid is None else gid
        self.sock.sendall(p.IN_HEADER.pack(p.IN_HEADER.size + len(body), op, unique, node, uid, gid, 1, 0, 0) + body)
        length, error, answered = p.OUT_HEADER.unpack(wire.recv_exact(self.sock, p.OUT_HEADER.size))
        assert answered == unique
        reply = wire.recv_exact(self.sock, length - p.OUT_HEADER.size)
        if error:
            raise OSError(-error, os.strerror(-error))
        return reply

    def lookup(self, path: str, uid: int = USER) -> int:
        """The node at a path below the test's directory, looked up from the root by ``uid``."""
        node = 1
        for name in f"{self.home.here}/{path}".strip("/").split("/"):
            node = p.U64.unpack_from(self.ask(p.LOOKUP, uid, node, name.encode() + b"\0"))[0]
        return node

    def open(self, node: int, flags: int = os.O_RDONLY, uid: int = USER, gid: int | None = None) -> int:
        return int(p.OPEN_OUT.unpack(self.ask(p.OPEN, uid, node, p.OPEN_IN.pack(flags, 0), gid))[0])

    def read(self, fh: int) -> bytes:
        return self.ask(p.READ, ROOT, 1, p.READ_IN.pack(fh, 0, 4096, 0, 0, 0, 0))
