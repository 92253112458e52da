"""Fail a guest's inotify watch when it misses a change that a program at home has made.

The host's kernel sees only the guest's own changes, and has no interface to inject others. So the watch is removed, which the guest
reads as ``IN_IGNORED``, and its user gets an error. Home's side is :mod:`mig.homefs.special.watches`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import struct
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

from mig.cell.guest import Guest
from mig.homefs.special.watches import CHANGES, MISSED, WATCH
from mig.kernel import inotify, libc, procfs
from mig.messages.home import Notice
from mig.messages.message import Message

_POLL_S = 0.5
_MAX_LOAD = 0.005
"""The largest share of a CPU that the polling may take. The interval grows for a guest with many descriptors."""
_UNMOUNTED = (errno.ENOTCONN, errno.ECONNABORTED)
_REMEDY = "run it at home (mosrun -h), or let it poll"


class Watch(NamedTuple):
    """One inotify watch on a file of home: the process and descriptor of its instance, its number, its FUSE node and its events."""

    pid: int
    fd: int
    wd: int
    node: int
    mask: int


class WatchMonitor:
    """Polls the inotify watches of a guest on a host."""

    def __init__(self) -> None:
        self._registered: set[tuple[int, int]] = set()  # node and mask
        self._scanned_at = 0.0
        self._has_watched = False
        self._unmonitored = ""  # why home cannot monitor a watched file
        self._cpu_s = 0.0

    async def run(self, guest: Guest, root: str, device: int, tell: Callable[[Message], Awaitable[None]]) -> None:
        """Poll until cancelled. ``root`` is the mount of home's files, and ``device`` its device number."""
        self._scanned_at = time.monotonic()  # the guest brings no watches along
        has_failed = has_warned = False  # each is reported once, so that a recursive watcher floods no log
        while True:
            await asyncio.sleep(max(_POLL_S, self._cpu_s / _MAX_LOAD))
            try:
                failed = await asyncio.to_thread(self._poll, guest.pids(), root, device)
            except OSError as e:
                if e.errno in _UNMOUNTED:
                    return
                raise
            if self._unmonitored and not has_warned:
                has_warned = True
                why = f"its inotify watches report no changes by programs at home, and home cannot detect any ({self._unmonitored})"
                await tell(Notice(kind="error", text=f"{why}; {_REMEDY}"))
            for watch, path in failed.items():
                if not has_failed:  # before the removal, after which the guest may exit at once
                    has_failed = True
                    why = f"inotify could not report a change that a program at home made to {path}, so the watch was removed"
                    await tell(Notice(kind="error", text=f"{why}; {_REMEDY}", unreliable=True))
                with contextlib.suppress(ProcessLookupError):
                    _remove(watch)

    def _poll(self, pids: list[int], root: str, device: int) -> dict[Watch, str]:
        """Register new watches at home, and return those that have missed a change, with their paths. Blocking."""
        began, now = time.thread_time(), time.monotonic()
        instances = [(pid, fd) for pid, its in procfs.targets(pids).items() for fd, to in its.items() if to == "anon_inode:inotify"]
        watches = [w for pid, fd in instances for w in _watches(pid, fd, device)]
        self._cpu_s = time.thread_time() - began
        since, self._scanned_at = self._scanned_at, now
        known, self._registered = self._registered, {(w.node, w.mask) for w in watches}
        # Home monitors a node for good, so these changes may be older than a new watch.
        failed = _failed([w for w in watches if (w.node, w.mask) in known], root) if self._has_watched else {}
        if new := self._registered - known:
            self._has_watched = True
            for node, mask in new:
                self._register(root, node, mask, since)
            failed |= _failed(watches, root)
        self._registered -= {(w.node, w.mask) for w in failed}  # the guest may add them again
        return failed

    def _register(self, root: str, node: int, mask: int, since: float) -> None:
        try:
            os.getxattr(root, WATCH + b"%d.%d.%d" % (node, mask, (time.monotonic() - since) * 1000))
        except OSError as e:
            if e.errno in _UNMOUNTED:
                raise
            if e.errno not in (errno.ENOENT, errno.ESTALE):
                self._unmonitored = str(e.strerror)


def _failed(watches: list[Watch], root: str) -> dict[Watch, str]:
    missed = _missed(root)
    return {w: missed[w.node][1] for w in watches if w.node in missed and w.mask & missed[w.node][0]}


def _watches(pid: int, fd: int, device: int) -> Iterator[Watch]:
    """Yield the watches of an inotify instance that report changes of files on ``device``."""
    lines = []
    with contextlib.suppress(ProcessLookupError):
        lines = procfs.descriptor(pid, fd).extra.get("inotify wd", [])
    for line in lines:
        fields = dict(word.split(":") for word in f"wd:{line}".split())
        sdev, mask = int(fields["sdev"], 16), int(fields["mask"], 16) & CHANGES
        if mask and os.makedev(sdev >> 20, sdev & 0xFFFFF) == device:
            high, low = struct.unpack_from("=II", bytes.fromhex(fields["f_handle"]))  # see fuse_encode_fh
            yield Watch(pid, fd, int(fields["wd"], 16), high << 32 | low, mask)


def _missed(root: str) -> dict[int, tuple[int, str]]:
    """Return the events that the registered nodes have missed since the last call, and their paths."""
    missed: dict[int, tuple[int, str]] = {}
    try:
        while value := os.getxattr(root, MISSED):
            node, mask, path = value.split(b" ", 2)
            is_repeated, earlier = int(node) in missed, missed.get(int(node), (0, ""))[0]
            missed[int(node)] = earlier | int(mask), os.fsdecode(path)
            if is_repeated:
                break  # a file that changes all the time
    except OSError as e:
        if e.errno not in (errno.ENODATA, errno.EOPNOTSUPP):  # a home of an older version
            raise
    return missed


def _remove(w: Watch) -> None:
    try:
        fd = libc.pidfd_getfd(w.pid, w.fd)
    except OSError as e:
        if e.errno != errno.EBADF:  # closed meanwhile
            raise
        return
    try:
        inotify.remove_watch(fd, w.wd)
    finally:
        os.close(fd)
