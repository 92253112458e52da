"""Which of home's files and directories a guest uses, noted for who makes copies of them (:mod:`mig.guard.files`).

The notes are a file of msgpack records that only grows, so it outlasts the file server.  It is of use after a restart of home too, when
file systems may have other numbers: each record has the path by which the file was known.
"""

from __future__ import annotations

import contextlib
import os
import stat
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgpack

from mig.homefs import protocol as p
from mig.homefs.guest import Key
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Later, Request
from mig.kernel import pidfd, syscalls
from mig.kernel.fullio import write_all

Do = Callable[[Request], bytes | int | Later]
Table = dict[int, Do]


class Using:
    """What is noted of one guest: directories in which it has looked for names, and files that it has opened."""

    def __init__(self) -> None:
        self.on = False
        self._known: dict[Key, bytes] = {}
        self._fd, self._file = -1, ""
        self._lock = threading.Lock()

    def begin(self, file: str) -> None:
        """Note it in ``file`` from now on, with what is known already, here or in the file.  Raises ``OSError``."""
        fresh, earlier = f"{file}.new", [_record(key, path) for key, path in _read(file)]
        with self._lock:
            fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC, 0o600)
            try:
                write_all(fd, msgpack.packb(pidfd.boot_id()) + b"".join([*earlier, *self._known.values()]))
                os.rename(fresh, file)
            except OSError:
                os.close(fd)
                raise
            if self._fd >= 0:
                os.close(self._fd)
            self._fd, self._file, self.on = fd, file, True

    def is_copied_by(self, pid: int) -> bool:
        """Whether this process is the one that copies the files (:func:`copying`)."""
        if not self.on:
            return False
        try:
            return Path(self._file + _COPYING).read_text() == _who(pid)
        except (OSError, ProcessLookupError):
            return False

    def note(self, fd: int) -> None:
        """The guest uses this file or directory (any descriptor of it)."""
        st = os.stat(fd)
        key = st.st_dev, st.st_ino
        if key in self._known:
            return
        with syscalls.as_root():
            path = os.readlink(f"/proc/self/fd/{fd}")
        record = _record(key, os.fsencode(path))
        with self._lock:
            if self._fd >= 0:
                size = os.fstat(self._fd).st_size
                try:
                    write_all(self._fd, record)
                except OSError:
                    os.ftruncate(self._fd, size)  # a partial record would hide all later ones
                    raise
            self._known[key] = record

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)


class Noticed:
    """The requests of one mount by which a guest begins to use something."""

    def __init__(self, nodes: NodeTable, using: Using) -> None:
        self._nodes, self._using = nodes, using
        self._seen: set[int] = set()
        """Nodes that are noted: a mount gives no number twice."""

    def over(self, table: Table) -> Table:
        """The table of requests, which also notes what they use."""
        looks = {op: self._at(table[op]) for op in (p.LOOKUP, p.OPEN, p.OPENDIR)}
        return table | looks | {op: self._made(table[op]) for op in (p.CREATE, p.MKDIR)}

    def _at(self, do: Do) -> Do:
        def noted(q: Request) -> bytes | int | Later:
            if q.node in self._seen:
                return do(q)
            node = q.node
            try:
                reply = do(q)
            except FileNotFoundError:
                self.note(node)
                raise
            self.note(node)  # only what it may use
            return reply

        return noted

    def _made(self, do: Do) -> Do:
        def noted(q: Request) -> bytes | int | Later:
            reply = do(q)
            if isinstance(reply, bytes):
                self.note(p.U64.unpack_from(reply)[0])
            return reply

        return noted

    def note(self, node: int) -> None:
        """The guest uses it."""
        self._using.note(self._nodes.get(node).fd)
        self._seen.add(node)

    def note_known(self) -> None:
        """What the guest has used before anybody wanted to know."""
        for node in list(self._nodes.by_id.values()):
            if node.handles or not node.regular:
                self.note(node.id)


_COPYING = ".copying"


@contextlib.contextmanager
def copying(file: str) -> Iterator[None]:
    """This process copies what such a file tells of: hosts need not drop what they have of it, as they do for others that open it."""
    with open(file + _COPYING, "w") as f:
        f.write(_who(os.getpid()))
    try:
        yield
    finally:
        os.unlink(file + _COPYING)


def _who(pid: int) -> str:
    who = pidfd.identity(pid)
    return f"{who.pid} {who.start}"


def used(file: str) -> set[Key]:
    """What such a file tells."""
    return {key for key, _ in _read(file)}


def _record(key: Key, path: bytes) -> bytes:
    return bytes(msgpack.packb((*key, path)))


def _read(file: str) -> Iterator[tuple[Key, bytes]]:
    """Files and their paths; those that have these names now, if it was written before this machine was started."""
    try:
        written = Path(file).read_bytes()
    except FileNotFoundError:
        return
    records = msgpack.Unpacker(use_list=False, max_buffer_size=0)
    records.feed(written)
    with contextlib.suppress(msgpack.OutOfData, ValueError):  # its end is torn
        same = records.unpack() == pidfd.boot_id()
        while True:
            device, inode, path = records.unpack()
            if not same:
                try:
                    st = os.lstat(path)
                except OSError:
                    continue
                device, inode = st.st_dev, st.st_ino
            yield (device, inode), path


def used_by_name(paths: Iterable[str], *, ways: bool = True, may: int = os.F_OK) -> set[Key]:
    """The files that these paths lead to, and, with ``ways``, all directories on the way there, through symbolic links too.  ``may``: only
    files with which the calling thread may do this (``R_OK`` …)."""
    found = set[Key]()
    for path in paths:
        for way in {path, os.path.realpath(path)}:
            while True:
                try:
                    st = os.stat(way)
                    if not stat.S_ISDIR(st.st_mode):
                        syscalls.access(way, may)
                    if way in (path, os.path.realpath(path)) or stat.S_ISDIR(st.st_mode):
                        found.add((st.st_dev, st.st_ino))
                except OSError:
                    pass
                if way == "/" or not ways:
                    break
                way = os.path.dirname(way)
    return found
