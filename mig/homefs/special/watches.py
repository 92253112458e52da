"""Detect the changes at home that a guest's inotify watches miss, because a host's kernel reports only the guest's own changes.

The keeper (:mod:`mig.cell.resources.watches`) registers each watch and polls for missed changes. Both requests are reads of ``trusted.``
attributes of the mount's root, which the host's kernel denies to ordinary users.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import threading
import time
from collections import defaultdict
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Deferred, Request
from mig.kernel import fanotify, handles, inotify

WATCH, MISSED = b"trusted.mig.watch.", b"trusted.mig.missed"
"""``WATCH`` is followed by ``NODE.MASK.AGE``, where AGE bounds the watch's age in milliseconds, and has an empty value. The value of
``MISSED`` is ``NODE MASK PATH`` for one missed change, or empty.
"""
_IN_CLOSE_WRITE, _IN_DELETE_SELF, _IN_MOVE_SELF = 0x8, 0x400, 0x800
_WRITES = inotify.IN_MODIFY | inotify.IN_ATTRIB | _IN_CLOSE_WRITE
CHANGES = _WRITES | inotify.NAMES | _IN_DELETE_SELF | _IN_MOVE_SELF
"""The inotify events that report a change, as opposed to a read."""
_MODIFYING = (p.SETATTR, p.SYMLINK, p.MKNOD, p.MKDIR, p.UNLINK, p.RMDIR, p.OPEN, p.WRITE, p.SETXATTR, p.REMOVEXATTR, p.CREATE, p.FALLOCATE)
_SECOND_NODE = {p.RENAME: 0, p.RENAME2: 0, p.LINK: 0, p.COPY_FILE_RANGE: 16}
"""The requests that change a second node, and the offset of its ID in their body."""
_MAX_RECENT = 4096


class WatchLayer:
    """The layer of a mount's dispatch table that answers the keeper's requests about inotify watches."""

    def __init__(self, nodes: NodeTable) -> None:
        self._nodes = nodes
        self._lock = threading.Lock()
        self._watcher: fanotify.ChangeWatcher | None = None
        self._watched: dict[bytes, int] = {}  # node IDs by file handle
        self._paths: dict[int, bytes] = {}
        self._missed: defaultdict[int, int] = defaultdict(int)  # event masks by node ID
        self._reported: dict[int, int] = {}  # when a node's missed changes were last reported, in nanoseconds since the epoch
        self._recent: dict[int, int] = {}  # when the guest last changed a node
        self._older: dict[int, int] = {}

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped GETXATTR handler, and with handlers that record the guest's own changes."""
        one = {op: partial(self._modify, table[op]) for op in _MODIFYING}
        two = {op: partial(self._modify_two, table[op], offset) for op, offset in _SECOND_NODE.items()}
        return table | one | two | {p.GETXATTR: partial(self._getxattr, table[p.GETXATTR])}

    def _modify(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if len(self._recent) > _MAX_RECENT:
            self._older, self._recent = self._recent, {}
        self._recent[r.node] = time.time_ns()
        return inner(r)

    def _modify_two(self, inner: Do, offset: int, r: Request) -> bytes | int | Deferred:
        self._recent[p.U64.unpack_from(r.body, offset)[0]] = time.time_ns()
        return self._modify(inner, r)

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
            self._register(node, mask & CHANGES, time.time_ns() - age_ms * 1_000_000)
            return b""

    def _register(self, node: int, mask: int, since_ns: int) -> None:
        fd = os.open(self._nodes.path(node), os.O_PATH | os.O_CLOEXEC)
        try:
            path, is_directory = f"/proc/self/fd/{fd}", stat.S_ISDIR(os.fstat(fd).st_mode)
            if not (mask := mask if is_directory else mask & ~inotify.NAMES):
                return
            self._watcher = self._watcher or fanotify.ChangeWatcher()
            self._watcher.add(path, mask, is_directory=is_directory)
            self._watched[handles.of(fd, to_compare=True)], self._paths[node] = node, os.fsencode(os.readlink(path))
            if missed := self._changes_since(path, max(since_ns, self._reported.get(node, 0))) & mask:
                self._missed[node] |= missed
        finally:
            os.close(fd)

    def _changes_since(self, path: str, since_ns: int) -> int:
        """Return the events that other programs may have caused between the guest's inotify_add_watch(2) and its registration."""
        changed = (self._nodes.by_id.get(node) for node, at in (self._older | self._recent).items() if at >= since_ns)
        own = {node.key for node in changed if node is not None}
        st = os.stat(path)
        if (st.st_dev, st.st_ino) in own:
            return 0  # the timestamps cannot tell whether another program has changed it too
        if not stat.S_ISDIR(st.st_mode):
            return _WRITES if st.st_ctime_ns >= since_ns else 0
        events = inotify.NAMES if st.st_mtime_ns >= since_ns and st.st_ctime_ns >= since_ns else 0
        with os.scandir(path) as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):
                    st = entry.stat(follow_symlinks=False)
                    if st.st_ctime_ns >= since_ns and not stat.S_ISDIR(st.st_mode) and (st.st_dev, st.st_ino) not in own:
                        return events | _WRITES
        return events

    def _take_missed(self, size: int) -> bytes:
        for change in self._watcher.read() if self._watcher is not None else ():
            if change.mask & fanotify.FAN_Q_OVERFLOW:
                self._missed.update(dict.fromkeys(self._paths, CHANGES))
            elif not change.is_own:
                for handle in self._watched.keys() & change.handles:
                    self._missed[self._watched[handle]] |= change.mask & CHANGES
        if not self._missed:
            return b""
        node, mask = next(iter(self._missed.items()))
        if len(value := b"%d %d %s" % (node, mask, self._paths[node])) > size:
            raise OSError(errno.ERANGE, "the buffer is too small")
        del self._missed[node]
        self._reported[node] = time.time_ns()
        return value

    def close(self) -> None:
        """Stop watching."""
        with self._lock:
            if self._watcher is not None:
                self._watcher.close()
                self._watcher = None
