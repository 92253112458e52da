"""Deliver the events that programs at home cause to a guest's inotify watches, or fail the watch.

The host's kernel sees only operations on the host, and has no interface to inject events. So the keeper replays an event on a file's
contents or attributes by an operation that home's file server ignores. For any other event the watch is removed, which the guest reads as
``IN_IGNORED``, and its user gets an error. Home's side is :mod:`mig.homefs.special.watches`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import stat
import struct
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import reduce
from operator import or_
from typing import NamedTuple

from mig.cell.guest import Guest
from mig.homefs.special.watches import MAX_MISSED, MISSED, REPLAY_FLAGS, REPLAY_TIME, WATCH, Missed
from mig.kernel import handles, inotify, libc, procfs, syscalls
from mig.messages.home import Notice
from mig.messages.message import Message

log = logging.getLogger(__name__)

_POLL_S, _FAST_POLL_S = 0.5, 0.1
"""Seconds between two polls: before and after the guest has first had a watch."""
_MAX_LOAD = 0.005
"""The largest share of a CPU that the polling may take. The interval grows for a guest with many descriptors."""
_UNMOUNTED = (errno.ENOTCONN, errno.ECONNABORTED)
_REMEDY = "run it at home (mosrun -h), or let it poll"
_OMIT = 0, syscalls.UTIME_OMIT
_BY_TIMES = {
    inotify.IN_ACCESS: (REPLAY_TIME, _OMIT), inotify.IN_MODIFY: (_OMIT, REPLAY_TIME), inotify.IN_ATTRIB: (REPLAY_TIME, REPLAY_TIME),
}  # fmt: skip
"""The arguments of utimensat(2) that raise each event (see fsnotify_change)."""
_REPLAYABLE = sum(_BY_TIMES) | inotify.IN_CLOSE_WRITE
_READS = inotify.IN_ACCESS | inotify.IN_OPEN | inotify.IN_CLOSE_NOWRITE
"""The events that leave no timestamp from which home could tell that they have happened before a watch was registered."""


class Watch(NamedTuple):
    """One inotify watch on a file of home: the process and descriptor of its instance, its number, its FUSE node, events and handle."""

    pid: int
    fd: int
    wd: int
    node: int
    mask: int
    handle: bytes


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
        has_failed = has_warned = has_readers = False  # each is reported once, so that a recursive watcher floods no log
        while True:
            await asyncio.sleep(max(_FAST_POLL_S if self._has_watched else _POLL_S, self._cpu_s / _MAX_LOAD))
            try:
                failed = await asyncio.to_thread(self._poll, guest.pids(), root, device)
            except OSError as e:
                if e.errno in _UNMOUNTED:
                    return
                raise
            if self._unmonitored and not has_warned:
                has_warned = True
                why = f"its inotify watches report no changes by programs at home, and home cannot detect any ({self._unmonitored})"
                await tell(Notice(kind="error", text=f"{why}; {_REMEDY}", prints=True))
            if not has_readers and any(mask & _READS for _, mask in self._registered):
                has_readers = True
                why = "an inotify watch for reads or opens did not report those of programs at home in its first half second"
                await tell(Notice(kind="error", text=f"{why}; run it at home (mosrun -h) if it needs them", prints=True))
            for watch, path in failed.items():
                if not has_failed:  # before the removal, after which the guest may exit at once
                    has_failed = True
                    why = f"inotify could not report what a program at home did to {path}, so the watch was removed"
                    await tell(Notice(kind="error", text=f"{why}; {_REMEDY}", unreliable=True))
                with contextlib.suppress(ProcessLookupError):
                    _remove(watch)

    def _poll(self, pids: list[int], root: str, device: int) -> dict[Watch, str]:
        """Register new watches at home, and replay events, and return the watches that have failed, with their paths. Blocking."""
        # Before the scan, which then finds each watch that is older than these events. It may also find one that is slightly younger.
        missed = list(_missed(root)) if self._has_watched else []
        began, now = time.thread_time(), time.monotonic()
        instances = [(pid, fd) for pid, its in procfs.targets(pids).items() for fd, to in its.items() if to == "anon_inode:inotify"]
        watches = [w for pid, fd in instances for w in _watches(pid, fd, device)]
        self._cpu_s = time.thread_time() - began
        since, self._scanned_at = self._scanned_at, now
        known, self._registered = self._registered, {(w.node, w.mask) for w in watches}
        for node, mask in self._registered - known:
            self._has_watched = True
            self._register(root, node, mask, since)
        return _deliver(missed, watches, root)

    def _register(self, root: str, node: int, mask: int, since: float) -> None:
        try:
            os.getxattr(root, WATCH + b"%d.%d.%d" % (node, mask, (time.monotonic() - since) * 1000))
        except OSError as e:
            if e.errno in _UNMOUNTED:
                raise
            if e.errno not in (errno.ENOENT, errno.ESTALE):
                self._unmonitored = str(e.strerror)


def _deliver(all_missed: list[Missed], watches: list[Watch], root: str) -> dict[Watch, str]:
    """Replay the missed events, and return the watches for which that is not possible, with their paths."""
    failed: dict[Watch, str] = {}
    for missed in all_missed:
        affected = [w for w in watches if w.node in (missed.directory, missed.file) and w.mask & missed.mask and w not in failed]
        replayable = _REPLAYABLE if missed.is_exact else 0
        failed |= {w: os.fsdecode(missed.path) for w in affected if w.mask & missed.mask & ~replayable}
        if rest := [w for w in affected if w not in failed]:
            by_directory = next((w for w in rest if w.node == missed.directory), None)  # that notifies the file's watches too
            events = reduce(or_, (w.mask for w in rest)) & missed.mask
            try:
                _replay(root, (by_directory or rest[0]).handle, missed.name if by_directory else b"", events)
            except OSError as e:
                log.info("an inotify event cannot be replayed: %s", e)
                failed |= dict.fromkeys(rest, os.fsdecode(missed.path))
    return failed


def _replay(root: str, handle: bytes, name: bytes, events: int) -> None:
    """Raise ``events`` on the file ``handle``, or on its entry ``name``. Raises ``OSError``."""
    with contextlib.ExitStack() as opened:

        def keep(fd: int) -> int:
            opened.callback(os.close, fd)
            return fd

        fd = keep(handles.opened(handle, mount := keep(os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))))
        if b"/" in name or name == b"..":
            raise OSError(errno.EINVAL, "not a name")
        if name:
            fd = keep(os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=fd))
        st = os.fstat(fd)
        if st.st_dev != os.fstat(mount).st_dev or not (stat.S_ISREG(st.st_mode) or stat.S_ISDIR(st.st_mode)):
            raise OSError(errno.EOPNOTSUPP, "not a regular file or directory of home")
        path = b"/proc/self/fd/%d" % fd
        for event, times in _BY_TIMES.items():
            if events & event:
                syscalls.utimensat(path, *times)
        if events & inotify.IN_CLOSE_WRITE:
            os.close(os.open(path, REPLAY_FLAGS | os.O_CLOEXEC))


def _watches(pid: int, fd: int, device: int) -> Iterator[Watch]:
    """Yield the watches of an inotify instance on files of ``device``."""
    lines = []
    with contextlib.suppress(ProcessLookupError):
        lines = procfs.descriptor(pid, fd).extra.get("inotify wd", [])
    for line in lines:
        fields = dict(word.split(":") for word in f"wd:{line}".split())
        sdev, mask = int(fields["sdev"], 16), int(fields["mask"], 16) & inotify.IN_ALL_EVENTS
        if mask and os.makedev(sdev >> 20, sdev & 0xFFFFF) == device:
            data = bytes.fromhex(fields["f_handle"])
            high, low = struct.unpack_from("=II", data)  # see fuse_encode_fh
            handle = struct.pack("=Ii", len(data), int(fields["fhandle-type"], 16)) + data
            yield Watch(pid, fd, int(fields["wd"], 16), high << 32 | low, mask, handle)


def _missed(root: str) -> Iterator[Missed]:
    """Yield the events that the registered nodes have missed. Stops after one that has come before: its file changes all the time."""
    seen: set[Missed] = set()
    try:
        while len(seen) < 2 * MAX_MISSED and (value := os.getxattr(root, MISSED)):
            yield (missed := Missed.unpack(value))
            if missed in seen:
                return
            seen.add(missed)
    except OSError as e:
        if e.errno not in (errno.ENODATA, errno.EOPNOTSUPP):  # a home of an older version
            raise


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
