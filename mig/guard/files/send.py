"""Replicate a job's files from home to its guard, as of a checkpoint mark, while the job keeps running."""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import os
import socket
import stat
import time
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from mig import name_service, wire
from mig.checkpoints.disk import CheckpointDir
from mig.checkpoints.home_files import user_of
from mig.errors import MigError
from mig.guard.files import contents, scan
from mig.guard.files.as_user import as_user, readable
from mig.guard.files.scan import Fact, Scanner, ScanResult, TooMany, stat_file
from mig.guard.files.table import BLOCK, DIGEST, MOST, Content, Key, Table, blocks
from mig.guard.files.tree_at_mark import Log, table_at_mark
from mig.homefs import access_log
from mig.homefs.undo.old_contents import Snapshot
from mig.homefs.undo.records import Found
from mig.homefs.undo.rollback import progress
from mig.homefs.undo.rollback.rights import acting_as
from mig.kernel import openers, ready, syscalls
from mig.messages import replicas
from mig.messages.message import Message, read

log = logging.getLogger(__name__)

_TRIES = 20
"""Attempts to find a file or directory that is being renamed meanwhile."""
PARTS_MOST = 256 << 20
"""Maximum bytes per checkpoint of files that are replicated before the job has used them."""
_AT_ONCE = 16
"""Blocks that are read together."""
_COMMON = (
    "/tmp", "/dev/shm", "/bin/sh", "/lib64/ld-linux-x86-64.so.2", "/etc/ld.so.cache", "/etc/alternatives", "/sys/fs/selinux",
    "/sys/fs/cgroup/cpu.max", "/sys/devices/system/cpu/online", "/sys/devices/system/cpu/possible",
    "/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/lib/locale/C.utf8/LC_MESSAGES", "/usr/share/locale", "/etc/selinux",
    *name_service.PATHS,
)  # fmt: skip
"""Paths that exec, glibc, libselinux and common runtimes use.  A job that first does so after a takeover would wait until home is back."""


@dataclass
class Sent:
    """Statistics of one replication: ``names`` in the tree, ``files`` of which data was sent, and ``bytes`` sent."""

    names: int = 0
    files: int = 0
    bytes: int = 0


class SnapshotView(Log, Protocol):
    """The part of :class:`Snapshot` that the sender uses."""

    now: dict[Key, bytes]
    kept: dict[Key, str]

    @property
    def began(self) -> int: ...
    def read(self) -> None: ...
    def read_made(self) -> None: ...
    def read_names(self) -> None: ...
    def revert(self, key: Key, buffer: memoryview, offset: int) -> None: ...


def send(conn: socket.socket, kept: str, mark: int, *, extra: Iterable[str] = (), near: Iterable[str] = (), root: str = "/") -> Sent:
    """Send what has changed since the tree that the guard has, and return once the new tree is on its disk.  Needs root.

    ``kept`` is the job's checkpoint directory, whose undo log must retain ``mark`` until then.  ``extra``: paths that the job needs even
    if it has not used them.  ``near``: directories whose files it may use soon, such as its initial working directory.

    Raises :class:`MigError`, ``OSError`` and ``EOFError``, after which ``conn`` is unusable.
    """
    past = Snapshot(f"{kept}/undo", mark)
    try:
        with access_log.copying(f"{kept}/used"):
            return _send(conn, kept, past, mark, list(extra), near, root)
    finally:
        past.close()


def _send(conn: socket.socket, kept: str, past: Snapshot, mark: int, extra: list[str], near: Iterable[str], root: str) -> Sent:
    have = replicas.Have.from_map(wire.recv(conn))
    old = Table.unpack(wire.recv_exact(conn, _within(have.size))) if have.size else Table()
    # the host may have written anything into the images from which these paths are
    used = access_log.used(f"{kept}/used") | as_user(kept, lambda: access_log.used_by_name([*extra, *_COMMON], may=os.R_OK))
    look = Scanner(root, used, access_log.used_by_name(near, ways=False), user_of(CheckpointDir(Path(kept))))
    look.mounts = as_user(kept, lambda: access_log.used_mounts(f"{kept}/used", extra))
    if twice := min((sorted(paths.values()) for paths in look.mounts.values() if len(paths) > 1), default=None):
        raise MigError(
            f"the job uses one directory as {' and '.join(map(os.fsdecode, twice))}, and a guard's replica has no bind mounts",
            hint="let the job use only one of these paths",
        )
    table = _tree(past, mark, look, kept, old.contents.keys())
    if have.takes_first_keys:
        table.first_keys = progress.first_keys(f"{kept}/undo")
    before = _before(kept, old.mark, mark)
    try:
        return _Sending(conn, past, table, look, before).run(old)
    finally:
        if before is not None:
            before.close()


def _before(kept: str, mark: int, until: int) -> Snapshot | None:
    """Return the undo log's view from the guard's last ``mark``, or None if home no longer has it."""
    if not 0 <= mark < until:
        return None
    past = Snapshot(f"{kept}/undo", mark)
    try:
        past.read()
    except MigError:
        past.close()
        return None
    return past


class LiveView:
    """A substitute for :class:`Snapshot` that shows home's files as they are now, for when the job does not change them."""

    def __init__(self) -> None:
        self.found: dict[Key, Found] = {}
        self.made: set[Key] = set()
        self.removed: set[Key] = set()
        self.names: dict[Key, dict[bytes, Key]] = {}
        self.now: dict[Key, bytes] = {}
        self.kept: dict[Key, str] = {}
        self.began = time.time_ns()

    def read(self) -> None:
        """Do nothing: there is no log to read."""

    read_made = read_names = read

    def revert(self, key: Key, buffer: memoryview, offset: int) -> None:
        """Leave ``buffer`` as it is."""


def supply(conn: socket.socket, kept: str, *, root: str = "/") -> Sent:
    """Send the files that a job waits for after a takeover; the peer of :meth:`Replica.fetch`.

    Home's files must be rolled back to the checkpoint of the takeover.  Arguments and errors are as for :func:`send`.
    """
    wanted = [root.rstrip("/") + path for path in replicas.Wanted.from_map(wire.recv(conn)).paths]
    have = replicas.Have.from_map(wire.recv(conn))
    wire.recv_exact(conn, _within(have.size))
    used = as_user(kept, lambda: access_log.used_by_name(wanted, may=os.R_OK))
    look = Scanner(root, used, user=user_of(CheckpointDir(Path(kept))))
    look.mounts = as_user(kept, lambda: access_log.used_mounts("", wanted))
    return _Sending(conn, LiveView(), _tree(LiveView(), 0, look, kept), look).run(Table())


def _tree(past: SnapshotView, mark: int, look: Scanner, kept: str, had: Set[Key] = frozenset()) -> Table:
    """Scan home's files and return their table as of ``mark``.  ``had`` are the files that the guard already has, including unused ones."""
    seen, lacking = look.seen, set[Key]()
    try:
        look.scan([(seen.root, seen.facts[seen.root].path)])
        for n in range(_TRIES):
            if n == 1:
                look.scan_unused()
                had &= seen.facts.keys()
                may_read = readable(kept, ((key, seen.facts[key].path) for key in had.union(seen.parts)))
                seen.parts = [key for key in seen.parts if key in may_read]
                look.used |= may_read & had
            past.read_names()
            table, lacking = table_at_mark(mark, past.began, seen, past, look.used, _gone(past))
            if not lacking and n:
                return table
            for key in lacking:
                look.find(key, list(places(key, seen, past)))
    except TooMany as e:
        raise MigError(f"there are more than {scan.MOST_NAMES:,} names in the directories that the job uses") from e
    raise MigError("directories that the job uses keep being renamed", reasons=[_name(past, key) for key in list(lacking)[:5]])


def _gone(past: SnapshotView) -> dict[Key, Fact]:
    """Return the attributes of the deleted files that the undo log preserves."""
    gone = {}
    for key, path in past.kept.items():
        with contextlib.suppress(FileNotFoundError):
            gone[key] = stat_file(os.fsencode(path))
    return gone


def places(key: Key, seen: ScanResult, past: SnapshotView) -> Iterator[bytes]:
    """Yield the paths at which the file ``key`` may be now, allowing for renames of its ancestors since the scan."""
    if now := past.now.get(key):
        yield now
    elif key == seen.root:
        yield seen.facts[key].path
    for directory, name in seen.named.get(key, ()):
        yield from (path.rstrip(b"/") + b"/" + name for path in itertools.islice(places(directory, seen, past), 1))


def _name(past: SnapshotView, key: Key) -> str:
    found = past.found.get(key)
    return os.fsdecode(found.path) if found else f"inode {key[1]}"


class _Sending:
    def __init__(self, conn: socket.socket, past: SnapshotView, table: Table, look: Scanner, before: Snapshot | None = None) -> None:
        self._conn, self._past, self._table, self._seen, self._before = conn, past, table, look.seen, before
        self._user = look.user
        self._buffer = memoryview(bytearray(_AT_ONCE * BLOCK))
        self._sent = Sent(names=len(table.entries))

    def run(self, old: Table) -> Sent:
        changed, self._old = dict[Key, bytes](), old
        for key, content in self._table.contents.items():
            before = old.contents.get(key)
            if before is not None and before.is_same(content) and self._has_timestamps(key):
                self._table.contents[key] = before
            else:
                changed[key] = before.digests if before else b""
        packed = self._table.pack()
        wire.send(self._conn, **replicas.Tree(size=len(packed)).to_map())
        self._conn.sendall(packed)
        answer = self._answer(replicas.Own)
        own = wire.unpack(wire.recv_exact(self._conn, _within(answer.size)))
        for device, inode, digests in own.get("own", ()):
            changed[device, inode] = digests
        lacks, room = {(device, inode) for device, inode in own.get("lacks", ())}, PARTS_MOST
        for key in self._table.parts:
            room -= self._table.contents[key].size if key in lacks else 0
            if key not in lacks or room < 0:
                changed.pop(key, None)
        for key, digests in changed.items():
            self._one(key, self._table.contents[key], digests)
        contents.end(self._conn)
        self._answer(replicas.Arrived)
        return self._sent

    def _has_timestamps(self, key: Key) -> bool:
        """Return whether the file's timestamps would show a write through a mapping."""
        fact = self._seen.facts.get(key)
        if (fact is not None and fact.text is not None) or (fd := self._open(key)) < 0:
            return True
        try:
            return openers.has_timestamps(fd)
        finally:
            os.close(fd)

    def _answer[M: Message](self, kind: type[M]) -> M:
        m = wire.recv(self._conn)
        if refused := read(m, replicas.Refused):
            raise MigError.from_wire(refused.error)
        return kind.from_map(m)

    def _one(self, key: Key, content: Content, there: bytes) -> None:
        fact, before = self._seen.facts.get(key), self._sent.bytes
        if fact is not None and fact.text is not None and key not in self._past.found:
            self._blocks(key, memoryview(fact.text), 0, there)
        elif (fd := self._open(key)) < 0:
            contents.gone(self._conn, key)
        else:
            try:
                for at, end in self._parts(key, content):
                    buffer = self._buffer[: end - at]
                    self._read(fd, key, buffer, at)
                    self._blocks(key, buffer, at // BLOCK, there)
            finally:
                os.close(fd)
        self._sent.files += self._sent.bytes > before

    def _parts(self, key: Key, content: Content) -> Iterator[tuple[int, int]]:
        """Yield the byte ranges of a file to read: all of it, unless the undo log knows what the job has changed."""
        was, changed = self._old.contents.get(key), None
        if self._before is not None and was is not None:
            changed = self._before.changed(key, was[:3], self._table.mark, content.ctime)
        for at in range(0, content.size, len(self._buffer)):
            end = min(at + len(self._buffer), content.size)
            if changed is None or changed.overlaps(at, end):
                yield at, end

    def _read(self, fd: int, key: Key, buffer: memoryview, at: int) -> None:
        """Fill ``buffer`` with the file's contents at the offset ``at`` as of the mark."""
        done = 0
        while done < len(buffer) and (n := os.preadv(fd, [buffer[done:]], at + done)):
            done += n
        buffer[done:] = bytes(len(buffer) - done)
        self._past.read()
        self._past.revert(key, buffer, at)

    def _blocks(self, key: Key, data: memoryview, first: int, there: bytes) -> None:
        for n in range(blocks(len(data))):
            block, number = data[n * BLOCK : (n + 1) * BLOCK], first + n
            its = contents.digest(block)
            if its != there[number * DIGEST : (number + 1) * DIGEST]:
                self._sent.bytes += contents.send(self._conn, key, number, block, its)
        if ready.readable(self._conn, seconds=0):
            self._answer(replicas.Arrived)  # it says why it takes no more
            raise MigError("the guard acknowledged the files before all were sent")

    def _open(self, key: Key) -> int:
        """Open the file ``key`` wherever it is now, even if only the undo log has it; -1 if it is gone."""
        for _ in range(_TRIES):
            for path in () if key in self._past.made else places(key, self._seen, self._past):
                try:
                    fd = self._open_at(key, path, os.O_NOATIME)
                except PermissionError:  # root is nobody on NFS with root_squash
                    with acting_as(self._user):
                        fd = self._open_at(key, path, 0)
                if fd >= 0:
                    self._past.read_made()  # the number may be another file's by now, but no more as long as this one is open
                    if key not in self._past.made:
                        return fd
                    os.close(fd)
            if kept := self._past.kept.get(key):
                with contextlib.suppress(FileNotFoundError):
                    return os.open(kept, os.O_RDONLY | os.O_NOFOLLOW | os.O_NOATIME | os.O_CLOEXEC)
            self._past.read_names()
        return -1

    @staticmethod
    def _open_at(key: Key, path: bytes, flags: int) -> int:
        """Open ``path`` only if it is the regular file ``key``, never something that a user has planted there; else return -1."""
        if (found := _opened(path)) < 0:
            return -1
        try:
            st = os.stat(found)
            if (st.st_dev, st.st_ino) != key or not stat.S_ISREG(st.st_mode):
                return -1
            return os.open(f"/proc/self/fd/{found}", flags | os.O_RDONLY | os.O_CLOEXEC)
        finally:
            os.close(found)


def _opened(path: bytes) -> int:
    """Open ``path`` with O_PATH; -1 if it does not exist."""
    try:
        return syscalls.open_directly(path, os.O_PATH | os.O_CLOEXEC)
    except OSError as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE):
            raise
        return -1


def _within(size: int) -> int:
    if not 0 <= size <= MOST:
        raise MigError(f"the guard announces an invalid size of {size} bytes")
    return size
