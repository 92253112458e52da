"""Serves :mod:`omtools.hpcfs.tree` over FUSE.

The server runs as the user who mounts it, and the kernel lets no other user in unless that is root. Then all may read, and the file modes
let only root write.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mig.errors import BadInput, MigError, NotPermitted
from mig.homefs import protocol as p
from mig.kernel import fullio
from omtools.client import Client, Lost
from omtools.hpcfs import tree

_CACHE_S = 0.5
_BUFFER, _MAX_WRITE = 1 << 16, 4096
_FUSERMOUNT = "fusermount3"


def _call(op: str, **args: Any) -> Any:
    with Client() as client:
        return client.call(op, **args)


class Server:
    """The state of one mount: a node id for each path that was looked up, and the latest tree."""

    def __init__(self) -> None:
        self._paths: list[tuple[str, ...]] = [(), ()]  # by node id; the root is 1
        self._tree: tree.Tree = {}
        self._expires = 0.0

    def find(self, path: tuple[str, ...]) -> tree.Tree | int:
        """Return the directory or file at ``path``. Raises ``OSError`` or :class:`MigError`."""
        if time.monotonic() > self._expires:
            self._tree, self._expires = tree.build(_call("status")), time.monotonic() + _CACHE_S
        found: tree.Tree | int = self._tree
        for name in path:
            if not isinstance(found, dict) or name.lower() not in found:  # openMosix had both cpus and CPUs
                raise OSError(errno.ENOENT, name)
            found = found[name.lower()]
        return found

    def _attributes(self, node: int) -> bytes:
        path, now = self._paths[node], int(time.time())
        is_directory = not path or isinstance(self.find(path), dict)
        mode = stat.S_IFDIR | 0o555 if is_directory else stat.S_IFREG | (0o644 if tree.is_writable(path) else 0o444)
        return p.ATTR.pack(node, 0, 0, now, now, now, 0, 0, 0, mode, 1, 0, 0, 0, 4096, 0)

    def _number(self, path: tuple[str, ...]) -> int:
        self.find(path)
        if path not in self._paths:
            self._paths.append(path)
        return self._paths.index(path, 1)

    def _list(self, path: tuple[str, ...], offset: int, size: int) -> bytes:
        directory, data = self.find(path), b""
        for i, name in enumerate(list(directory)[offset:] if isinstance(directory, dict) else (), offset + 1):
            entry = p.DIRENT.pack(self._number((*path, name)), i, len(name), 0) + name.encode() + bytes(-len(name) % 8)
            if len(data) + len(entry) > size:
                break
            data += entry
        return data

    def handle(self, opcode: int, node: int, body: memoryview) -> bytes:
        """Return the reply to a request. Raises ``OSError`` or :class:`MigError`."""
        path = self._paths[node]
        match opcode:
            case p.INIT:
                return p.INIT_OUT.pack(7, min(p.offered_flags(body)[0], 31), 0, p.ATOMIC_O_TRUNC, 1, 1, _MAX_WRITE, 1, 0, 0, 0, 0, 0, 0)
            case p.LOOKUP:
                child = self._number((*path, os.fsdecode(p.name_at(body)).lower()))
                return p.ENTRY_OUT.pack(child, 0, 0, 0, 0, 0) + self._attributes(child)
            case p.GETATTR:
                return p.ATTR_OUT.pack(0, 0, 0) + self._attributes(node)
            case p.OPEN if p.OPEN_IN.unpack_from(body)[0] & os.O_ACCMODE and not tree.is_writable(path):
                raise OSError(errno.EACCES, "read-only")
            case p.OPEN:  # the handle holds the contents, so that a reader sees one value; the lowest is -1
                value = self.find(path)
                return p.OPEN_OUT.pack(value + 1 if isinstance(value, int) else 0, p.FOPEN_DIRECT_IO, 0)
            case p.OPENDIR:
                return p.OPEN_OUT.pack(0, 0, 0)
            case p.READ:
                handle, offset, size, *_ = p.READ_IN.unpack_from(body)
                return f"{handle - 1}\n".encode()[offset : offset + size]
            case p.READDIR:
                return self._list(path, *p.READ_IN.unpack_from(body)[1:3])
            case p.WRITE:
                self._expires = 0.0
                tree.write(path[-1], data := bytes(body[p.READ_IN.size :]), _call)
                return p.WRITE_OUT.pack(len(data), 0)
            case p.STATFS:
                return p.STATFS_OUT.pack(0, 0, 0, 0, 0, 4096, 255, 4096, 0)
            case p.RELEASE | p.RELEASEDIR | p.DESTROY:
                return b""
        raise OSError(errno.ENOSYS, "not supported")

    def serve(self, fuse: int) -> None:
        """Answer requests until the file system is unmounted."""
        while True:
            try:
                request = memoryview(os.read(fuse, _BUFFER))
            except OSError as e:
                if e.errno == errno.ENODEV:
                    return
                raise
            _, opcode, unique, node, *_ = p.IN_HEADER.unpack_from(request)
            if opcode in (p.FORGET, p.BATCH_FORGET, p.INTERRUPT):
                continue
            reply, error = b"", 0
            try:
                reply = self.handle(opcode, node, request[p.IN_HEADER.size :])
            except (MigError, Lost) as e:
                print(f"mosctl hpcfs: {e}", file=sys.stderr, flush=True)
                error = errno.EINVAL if isinstance(e, BadInput) else errno.EPERM if isinstance(e, NotPermitted) else errno.EIO
            except OSError as e:
                error = e.errno or errno.EIO
            with contextlib.suppress(FileNotFoundError):  # the request was aborted
                fullio.write_all(fuse, p.OUT_HEADER.pack(p.OUT_HEADER.size + len(reply), -error, unique) + reply)


@contextlib.contextmanager
def mounted(directory: Path) -> Iterator[int]:
    """Mount a FUSE file system for the duration of the context, and yield its descriptor. Raises :class:`MigError`."""
    options = f"fsname=hpcfs,subtype=hpcfs,default_permissions{',allow_other' * (os.geteuid() == 0)}"
    ours, theirs = socket.socketpair()
    with ours, theirs:
        try:
            done = subprocess.run(
                [_FUSERMOUNT, "-o", options, "--", directory], env=os.environ | {"_FUSE_COMMFD": str(theirs.fileno())},
                pass_fds=[theirs.fileno()], capture_output=True, text=True,
            )  # fmt: skip
        except FileNotFoundError:
            raise MigError(f"{_FUSERMOUNT} is not installed", hint="apt install fuse3") from None
        if done.returncode:
            raise BadInput(f"cannot mount on {directory}", reasons=done.stderr.splitlines())
        (fuse,) = socket.recv_fds(ours, 1, 1)[1]
    try:
        yield fuse
    except BaseException:  # after a normal return it is unmounted already
        subprocess.run([_FUSERMOUNT, "-u", "-z", "--", directory])
        raise
    finally:
        os.close(fuse)
