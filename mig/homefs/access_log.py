"""The access log: which of home's files and directories a guest uses.  Replication to a guard reads it (:mod:`mig.guard.files`).

The log is an append-only file of msgpack records, so it outlives the file server.  Each record includes the file's path, because device
and inode numbers may change when home reboots.  A directory has a record for each mount on which the guest uses it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgpack

from mig.homefs import protocol as p
from mig.homefs.bind_mounts import mount_id
from mig.homefs.guest import Key
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Deferred, Request
from mig.kernel import pidfd, syscalls
from mig.kernel.fullio import write_all
from mig.os_errors import suppress_unless_shortage

Do = Callable[[Request], bytes | int | Deferred]
Table = dict[int, Do]


class AccessLog:
    """The access log of one guest: the directories that it has searched and the files that it has opened."""

    def __init__(self) -> None:
        self.on = False
        self._known: dict[tuple[Key, int], bytes] = {}
        self._fd, self._file = -1, ""
        self._lock = threading.Lock()

    def begin(self, file: str) -> None:
        """Start logging to ``file``, keeping the records in memory and those already in the file.  Raises ``OSError``."""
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
        """Return whether ``pid`` is the process that replicates the logged files (:func:`copying`)."""
        if not self.on:
            return False
        try:
            return Path(self._file + _COPYING).read_text() == _who(pid)
        except (OSError, ProcessLookupError):
            return False

    def note(self, fd: int) -> None:
        """Record that the guest uses the file or directory that ``fd`` refers to."""
        st = os.stat(fd)
        key = st.st_dev, st.st_ino
        if (place := (key, mount_id(fd) if stat.S_ISDIR(st.st_mode) else 0)) in self._known:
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
            self._known[place] = record

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)


class AccessLogLayer:
    """The layer of a mount's dispatch table that records lookups, opens and creations in the access log."""

    def __init__(self, nodes: NodeTable, using: AccessLog) -> None:
        self._nodes, self._log = nodes, using
        self._seen: set[int] = set()
        """Nodes that are already logged.  A mount never reuses a node id."""

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with handlers that also log the files that they access."""
        looks = {op: self._at(table[op]) for op in (p.LOOKUP, p.OPEN, p.OPENDIR)}
        return table | looks | {op: self._made(table[op]) for op in (p.CREATE, p.MKDIR)}

    def _at(self, do: Do) -> Do:
        def noted(q: Request) -> bytes | int | Deferred:
            if q.node in self._seen:
                return do(q)
            node = q.node
            try:
                reply = do(q)
            except FileNotFoundError:
                self.note(node)
                raise
            self.note(node)  # log only accesses that were permitted
            return reply

        return noted

    def _made(self, do: Do) -> Do:
        def noted(q: Request) -> bytes | int | Deferred:
            reply = do(q)
            if isinstance(reply, bytes):
                self.note(p.U64.unpack_from(reply)[0])
            return reply

        return noted

    def note(self, node: int) -> None:
        """Record that the guest uses ``node``."""
        self._log.note(self._nodes.get(node).fd)
        self._seen.add(node)

    def note_existing(self) -> None:
        """Record the directories and open files that the guest accessed before logging started."""
        nodes = list(self._nodes.by_id.values())
        searched = {node.parent for node in nodes}
        for node in nodes:
            if node.handles or node.id in searched or not (node.regular or self._nodes.has_aliases(node.key)):
                try:
                    self.note(node.id)
                except OSError as e:
                    if e.errno != errno.ESTALE:  # it was removed while it had no descriptor
                        raise
        self._nodes.end_request()


_COPYING = ".copying"


@contextlib.contextmanager
def copying(file: str) -> Iterator[None]:
    """Register this process as the replicator of the files in the access log ``file``, so that its opens invalidate no host's cache."""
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
    """Return the keys of all files in the access log ``file``."""
    return {key for key, _ in _read(file)}


def used_mounts(file: str, paths: Iterable[str]) -> dict[Key, dict[int, bytes]]:
    """Return the paths, by mount ID, of each directory that is in the access log ``file`` ("" for none) or on the way to ``paths``.

    A logged directory that has lost its path is omitted.
    """
    ways = {os.fsencode(way) for path in map(Path, map(os.path.realpath, paths)) for way in (path, *path.parents)}
    found = dict[Key, dict[int, bytes]]()
    with syscalls.as_root():
        logged = set(_read(file) if file else ())
    for path in ways | {path for _, path in logged}:
        with suppress_unless_shortage(), contextlib.ExitStack() as held:  # it is gone, or no directory
            held.callback(os.close, fd := syscalls.open_directly(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC))
            key = (st := os.stat(fd)).st_dev, st.st_ino
            if path in ways or (key, path) in logged:
                found.setdefault(key, {})[mount_id(fd)] = path
    return found


def _record(key: Key, path: bytes) -> bytes:
    return bytes(msgpack.packb((*key, path)))


def _read(file: str) -> Iterator[tuple[Key, bytes]]:
    """Yield the key and path of each record.  If the log predates this boot, the keys are looked up again by path."""
    try:
        written = Path(file).read_bytes()
    except FileNotFoundError:
        return
    records = msgpack.Unpacker(use_list=False, max_buffer_size=0)
    records.feed(written)
    with contextlib.suppress(msgpack.OutOfData, ValueError):  # the last record is incomplete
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
    """Return the keys of the files at ``paths`` and, with ``ways``, of their ancestor directories, following symbolic links too.

    Only files to which the calling thread has the access ``may`` (``R_OK`` …) are included.
    """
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
