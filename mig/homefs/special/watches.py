"""Detect the events at home that a guest's inotify watches miss, because a host's kernel reports only the guest's own operations.

The keeper (:mod:`mig.cell.resources.watches`) registers each watch and polls for missed events. Both requests are reads of ``trusted.``
attributes of the mount's root, which the host's kernel denies to ordinary users. The keeper *replays* an event by an operation that makes
its kernel raise it, and which this layer recognizes and does not execute.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import stat
import threading
import time
from collections import deque
from dataclasses import dataclass
from functools import partial, update_wrapper
from typing import NamedTuple

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable, OpenFile
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Deferred, Request
from mig.kernel import fanotify, handles, inotify
from mig.os_errors import suppress_unless_shortage

WATCH, MISSED = b"trusted.mig.watch.", b"trusted.mig.missed"
"""``WATCH`` is followed by ``NODE.MASK.AGE``, where AGE bounds the watch's age in milliseconds, and has an empty value. The value of
``MISSED`` is one packed :class:`Missed`, or empty.
"""
REPLAY_TIME = 0x6D6967, 0x6D6967
"""The seconds and nanoseconds with which the keeper's utimensat(2) replays an event."""
REPLAY_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_NOATIME | os.O_DSYNC | os.O_NONBLOCK
"""The flags with which the keeper's open(2) replays an event."""
MAX_MISSED = 1024
"""How many files with missed events are queued; beyond that, the watches fail."""
_WRITES = inotify.IN_MODIFY | inotify.IN_ATTRIB | inotify.IN_CLOSE_WRITE
_ON_NODE = (p.SETATTR, p.WRITE, p.SETXATTR, p.REMOVEXATTR, p.FALLOCATE)
_ON_NAMES = (p.SYMLINK, p.MKNOD, p.MKDIR, p.UNLINK, p.RMDIR, p.CREATE, p.RENAME, p.RENAME2, p.LINK)
_SECOND_NODE = {p.RENAME: 0, p.RENAME2: 0, p.LINK: 0, p.COPY_FILE_RANGE: 16}
"""The requests that change a second node, and the offset of its ID in their body."""
_MAX_RECENT = 4096


class Missed(NamedTuple):
    """Events on one file. ``directory`` and ``file`` are the IDs of its directory's node and of its own, or 0 if that is not watched."""

    directory: int
    file: int
    name: bytes
    path: bytes
    """The path of the watched node, for messages."""
    mask: int
    is_exact: bool
    """False if these events only may have happened, to the node or to any of its entries."""

    def pack(self) -> bytes:
        return b"%d %d %d %d %s\0%s" % (self.directory, self.file, self.mask, self.is_exact, self.name, self.path)

    @classmethod
    def unpack(cls, value: bytes) -> Missed:
        directory, file, mask, is_exact, rest = value.split(b" ", 4)
        name, _, path = rest.partition(b"\0")
        return cls(int(directory), int(file), name, path, int(mask), is_exact == b"1")


@dataclass(slots=True)
class _NameChange:
    """A request of the guest that changes names: its body, and when it was complete."""

    body: bytes
    done: float = math.inf


class WatchLayer:
    """The layer of a mount's dispatch table that answers the keeper's requests about inotify watches."""

    def __init__(self, nodes: NodeTable, open_files: HandleTable) -> None:
        self._nodes, self._open_files = nodes, open_files
        self._lock = threading.Lock()
        self._watcher: fanotify.ChangeWatcher | None = None
        self._watched: dict[bytes, int] = {}  # node IDs by file handle
        self._keys: dict[int, Key] = {}  # of the watched nodes
        self._paths: dict[int, bytes] = {}
        self._missed: dict[tuple[int, int, bytes, bool], int] = {}  # event masks by directory, file, name and exactness
        self._masks: dict[tuple[bytes, int], int] = {}  # the events that are monitored, for good, by file handle and node ID
        self._recent: dict[int, float] = {}  # when the guest's last change of a node was complete; infinite if that is not known
        self._older: dict[int, float] = {}
        self._covered: dict[int, os.stat_result] = {}  # by node: its state after another's change that one of the guest's followed
        self._running: dict[object, int] = {}  # the node that each request in progress changes
        self._named: deque[_NameChange] = deque(maxlen=_MAX_RECENT)

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with handlers that answer the keeper, and that record the guest's own changes."""
        changing = (*_ON_NODE, *_ON_NAMES, p.COPY_FILE_RANGE)
        table = table | {op: update_wrapper(partial(self._modify, table[op]), table[op]) for op in changing}  # a copy may bypass WRITE
        table |= {op: partial(self._modify_names, table[op]) for op in _ON_NAMES}
        table |= {op: partial(self._modify, table[op], offset=offset) for op, offset in _SECOND_NODE.items()}
        own = {p.GETXATTR: self._getxattr, p.OPEN: self._open, p.SETATTR: self._setattr}
        return table | {op: partial(do, table[op]) for op, do in own.items()}

    # -- the guest's own changes ---------------------------------------------------------------------------------------------------

    def _modify(self, inner: Do, r: Request, offset: int = -1) -> bytes | int | Deferred:
        """Execute a request that changes its node, or the node whose ID is at ``offset`` in its body."""
        node = r.node if offset < 0 else p.U64.unpack_from(r.body, offset)[0]
        if len(self._recent) > _MAX_RECENT:
            self._older, self._recent = self._recent, {}
            self._covered = {n: st for n, st in list(self._covered.items()) if n in self._older}
        if not self._running or node not in list(self._running.values()):
            self._note_covered(node)
        self._running[key := object()], reply = node, None
        try:
            reply = inner(r)
            return reply
        finally:
            self._recent[node] = math.inf if isinstance(reply, Deferred) else time.time_ns()
            del self._running[key]

    def _note_covered(self, number: int) -> None:
        """Keep the timestamps of a change that is not the guest's, before the guest's own change overwrites them."""
        try:
            if not (node := self._nodes.get(number)).is_remote:  # on NFS each stat would flush the previous write
                st = os.stat(node.fd)
                if st.st_ctime_ns > (self._recent.get(number) or self._older.get(number, 0)):
                    self._covered[number] = st
        except OSError:
            pass  # the request will fail too

    def _modify_names(self, inner: Do, r: Request) -> bytes | int | Deferred:
        self._named.append(change := _NameChange(bytes(r.body)))
        try:
            return inner(r)
        finally:
            change.done = time.time_ns()

    def _may_have_used_alias(self, directory: int, name: bytes) -> bool:
        """Return whether the guest may have reached ``name`` in a watched directory through another mount, which its host cannot report."""
        others = [node.id for node in self._nodes.aliases(self._keys[directory]) if node.id != directory]
        return any(self._last_change(other) or self._nodes.dentry(other, name) for other in others)

    def _last_change(self, node: int) -> float:
        """Return when the guest's last change of a node was complete, in ns since 1970; 0 if none is remembered."""
        return math.inf if node in list(self._running.values()) else self._recent.get(node, self._older.get(node, 0))

    def _changes_since(self, watched: int, path: str, since_ns: int) -> int:
        """Return the events that other programs may have caused between the guest's inotify_add_watch(2) and its registration."""
        st, entries = os.stat(path), []
        if is_directory := stat.S_ISDIR(st.st_mode):
            with os.scandir(path) as listing:
                for entry in listing:
                    with contextlib.suppress(FileNotFoundError):
                        if (its := entry.stat(follow_symlinks=False)).st_ctime_ns >= since_ns and not stat.S_ISDIR(its.st_mode):
                            entries.append((os.fsencode(entry.name), its))
        # Read after the timestamps, so that the records cover each change that those show.
        running = dict.fromkeys(list(self._running.values()), math.inf)
        own = {node.key: at for number, at in (self._older | self._recent | running).items() if (node := self._nodes.by_id.get(number))}
        covered = {(old.st_dev, old.st_ino): old for old in list(self._covered.values())}
        named = [change for change in list(self._named) if change.done >= since_ns]

        def foreign(name: bytes, now: os.stat_result) -> list[os.stat_result]:
            """Return the states of a file since then that the guest has caused neither through its node nor through its name."""
            key, name = (now.st_dev, now.st_ino), name + b"\0"
            states = [now] * (now.st_ctime_ns > own.get(key, 0)) + ([covered[key]] if key in covered else [])
            return [s for s in states if s.st_ctime_ns >= since_ns and not any(s.st_ctime_ns <= c.done and name in c.body for c in named)]

        changes = foreign(os.fsencode(os.path.basename(os.readlink(path))), st)
        if not is_directory:
            return _WRITES if changes else 0
        events = inotify.NAMES if any(s.st_mtime_ns >= since_ns for s in changes) else 0
        if len(named) < _MAX_RECENT and any(foreign(*entry) for entry in entries):
            events |= _WRITES | (inotify.IN_CREATE | inotify.IN_MOVED_TO if st.st_mtime_ns >= since_ns else 0)
        if st.st_ctime_ns >= since_ns and self._may_have_used_alias(watched, b""):
            events |= inotify.NAMES | inotify.IN_ATTRIB
        if any(self._may_have_used_alias(watched, name) for name, _ in entries):
            events |= _WRITES
        return events

    # -- the keeper's requests -----------------------------------------------------------------------------------------------------

    def _open(self, inner: Do, r: Request) -> bytes | int | Deferred:
        flags, _ = p.OPEN_IN.unpack_from(r.body)
        if flags & REPLAY_FLAGS == REPLAY_FLAGS and self._may_replay(r):
            node = self._nodes.get(r.node)
            handle = self._open_files.add(OpenFile(os.dup(node.fd), r.node, p.ONLY_FLUSHED, r.pid, node.key))  # O_PATH allows nothing
            node.handles += 1
            return p.OPEN_OUT.pack(handle, p.FOPEN_KEEP_CACHE | p.FOPEN_NOFLUSH, 0)
        return self._modify(inner, r) if flags & os.O_TRUNC else inner(r)

    def _setattr(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if self._may_replay(r):
            valid, _, _, _, _, atime, mtime, _, atime_ns, mtime_ns, *_ = p.SETATTR_IN.unpack_from(r.body)
            if ((atime, atime_ns) if valid & p.FATTR_ATIME else (mtime, mtime_ns)) == REPLAY_TIME:
                return self._nodes.attributes(r.node, is_applied=True)
        return inner(r)

    def _may_replay(self, r: Request) -> bool:
        return r.uid == 0 and bool(self._paths)

    def _getxattr(self, inner: Do, r: Request) -> bytes | int | Deferred:
        name = p.name_at(r.body, p.XATTR_IN.size)
        if name != MISSED and not name.startswith(WATCH):
            return inner(r)
        with self._lock:
            if name == MISSED:
                return self._take_missed(p.XATTR_IN.unpack_from(r.body)[0])
            try:
                node, mask, age_ms = map(int, name.removeprefix(WATCH).split(b"."))
            except ValueError:
                raise OSError(errno.EINVAL, "not a watch") from None
            self._register(node, mask & inotify.IN_ALL_EVENTS, time.time_ns() - age_ms * 1_000_000)
            return b""

    def _register(self, node: int, mask: int, since_ns: int) -> None:
        fd = os.open(self._nodes.path(node), os.O_PATH | os.O_CLOEXEC)
        try:
            path, is_directory = f"/proc/self/fd/{fd}", stat.S_ISDIR(os.fstat(fd).st_mode)
            if not (mask := mask if is_directory else mask & ~inotify.NAMES):
                return
            self._watcher = self._watcher or fanotify.ChangeWatcher()
            self._watcher.add(path, mask, is_directory=is_directory)
            handle = handles.of(fd, to_compare=True)
            self._watched[handle], self._paths[node] = node, os.fsencode(os.readlink(path))
            self._keys[node] = self._nodes.get(node).key
            before = self._masks.get((handle, node), 0)
            self._masks[handle, node] = before | mask
            if (new := mask & ~before) and (missed := self._changes_since(node, path, since_ns) & new):
                self._note(0, node, b"", missed, is_exact=False)
        finally:
            os.close(fd)

    def _note(self, directory: int, file: int, name: bytes, mask: int, *, is_exact: bool) -> None:
        key = directory, file, name, is_exact
        self._missed[key] = self._missed.get(key, 0) | mask & inotify.IN_ALL_EVENTS

    def _note_for_aliases(self, directory: int, name: bytes, mask: int, *, is_own: bool) -> None:
        """Record an event for the watches that miss it because bind mounts give ``directory`` several nodes."""
        for alias in self._nodes.aliases(self._keys[directory]):
            if alias.id in self._keys and (self._may_have_used_alias(alias.id, name) if is_own else alias.id != directory):
                self._note(0, alias.id, b"", mask, is_exact=False)

    def _read_events(self) -> None:
        unwatched: dict[bytes, int] = {}
        for change in self._watcher.read() if self._watcher is not None else ():
            directory, file = self._watched.get(change.directory, 0), self._watched.get(change.file, 0)
            if directory or file:
                self._note_for_aliases(directory or file, change.name, change.mask, is_own=change.is_own)
            if change.mask & fanotify.FAN_Q_OVERFLOW:
                for node in self._paths:
                    self._note(0, node, b"", inotify.IN_ALL_EVENTS, is_exact=False)
            elif change.is_own:
                continue
            elif not directory and not file:  # fanotify does not name the parent of a subdirectory
                unwatched[change.file] = unwatched.get(change.file, 0) | change.mask
            elif len(self._missed) < MAX_MISSED:
                self._note(directory, file, change.name if directory else b"", change.mask, is_exact=True)
            else:
                for node in filter(None, (directory, file)):
                    self._note(0, node, b"", change.mask, is_exact=False)
        for node in self._paths if unwatched else ():
            try:
                with suppress_unless_shortage(), os.scandir(self._nodes.path(node)) as listing:  # not a directory, or gone
                    for entry in listing:
                        if entry.is_dir(follow_symlinks=False) and (mask := unwatched.get(_handle(entry.path))):
                            self._note(node, 0, os.fsencode(entry.name), mask, is_exact=True)
            except OSError:  # any of the events may be for this directory
                for mask in unwatched.values():
                    self._note(0, node, b"", mask, is_exact=False)

    def _take_missed(self, size: int) -> bytes:
        self._read_events()
        if not self._missed:
            return b""
        directory, file, name, is_exact = key = next(iter(self._missed))
        value = Missed(directory, file, name, self._paths[directory or file], self._missed[key], is_exact).pack()
        if len(value) > size:
            raise OSError(errno.ERANGE, "the buffer is too small")
        del self._missed[key]
        return value

    def close(self) -> None:
        """Stop watching."""
        with self._lock:
            if self._watcher is not None:
                self._watcher.close()
                self._watcher = None


def _handle(path: str) -> bytes:
    """Return the handle that fanotify reports for ``path``; a value that matches none if the file is gone."""
    try:
        fd = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return b"gone"
    try:
        return handles.of(fd, to_compare=True)
    finally:
        os.close(fd)
