"""Deliver the events that programs at home cause to a guest's inotify watches, or fail the watch.

The host's kernel sees only operations on the host, and has no interface to inject events. So the keeper replays an event on a file's
contents or attributes by an operation that home's file server ignores. For any other event the watch is removed, which the guest reads as
``IN_IGNORED``, and its user gets an error. A watch that ends before an event can reach it causes a warning. Home's side is
:mod:`mig.homefs.special.watches`.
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
from mig.cell.resources import local_calls
from mig.homefs.special.watches import MAX_MISSED, MISSED, REPLAY_FLAGS, REPLAY_TIME, WATCH, Missed
from mig.kernel import handles, inotify, libc, procfs, syscalls
from mig.kernel.tracepoints import Recorder
from mig.messages.home import Notice
from mig.messages.message import Message

log = logging.getLogger(__name__)

_POLL_S, _FAST_POLL_S = 0.5, 0.1
"""Seconds between two polls: before and after the guest has first had a watch."""
_MAX_LOAD = 0.005
"""The largest share of a CPU that the polling may take. The interval grows for a guest with many descriptors."""
_TICK_S = 0.02
"""Seconds by which a file's timestamp, which comes from the kernel's coarse clock, may precede its change."""
_REPEATED_S = 1.0
"""Seconds after a replay in which a watch may end without getting the same event again."""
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
    """Follows the inotify watches of a guest on a host. ``root`` is the mount of home's files, and ``device`` its device number.

    Create it before the guest runs. It takes ownership of ``added``, the result of :func:`local_calls.record_new_watches`.
    """

    def __init__(self, added: Recorder | None, root: str, device: int, tell: Callable[[Message], Awaitable[None]]) -> None:
        self._root, self._device, self._tell = root, device, tell
        self._added = added
        self._highest: dict[int, int] = {}  # by PID: the last watch descriptor that it has got
        self._unseen: set[tuple[int, int]] = set()  # added during the last scan, which has not found them
        self._watches: list[Watch] = []
        self._undelivered: list[Missed] = []
        self._replayed: dict[Missed, float] = {}  # when
        self._scanned_at = time.monotonic()  # the guest brings no watches along
        self._has_watched = self._has_added = False
        self._warnings: dict[str, str] = {}  # by subject: each is reported once, so that a recursive watcher floods no log
        self._reported: set[str] = set()
        self._cpu_s = 0.0
        self._lock = asyncio.Lock()

    async def run(self, guest: Guest) -> None:
        """Poll until cancelled, and also as soon as the guest adds a watch."""
        while True:
            interval = max(_FAST_POLL_S if self._has_watched else _POLL_S, self._cpu_s / _MAX_LOAD)
            if self._added is None or self._has_added or self._has_watched:
                await local_calls.wait_for_hit(self._added, interval)
            else:
                await local_calls.wait_for_hit(self._added, or_until=self._skip_scan)
            if not await self._check(guest.pids):
                return
            await asyncio.sleep(self._cpu_s)  # a guest that adds watches all the time gets at most half a CPU for that

    def _skip_scan(self) -> bool:
        """Count a scan as done if the guest has never added a watch. Return whether a real one is needed."""
        assert self._added is not None
        now = time.monotonic()
        if not (has_added := self._added.has_news):
            self._scanned_at = now
        return has_added

    async def finish(self) -> None:
        """After the guest's exit, report what its last watches have missed."""
        async with self._lock:
            self._unseen |= self._take_added()
        if self._has_watched or self._unseen:
            await self._check(list)

    def close(self) -> None:
        """Stop recording new watches. Idempotent."""
        if self._added is not None:
            self._added.close()

    async def _check(self, pids: Callable[[], list[int]]) -> bool:
        """Poll once, and report and remove the watches that have failed. Returns False if home's files are no longer mounted."""
        async with self._lock:
            try:
                failed = await asyncio.to_thread(self._poll, pids)
            except OSError as e:
                if e.errno in _UNMOUNTED:
                    return False
                raise
            for subject, text in self._warnings.items():
                await self._report(subject, Notice(kind="error", text=text, prints=True))
            for watch, path in failed.items():
                why = f"inotify could not report what a program at home did to {path}, so the watch was removed"
                # Before the removal, after which the guest may exit at once.
                await self._report("removed", Notice(kind="error", text=f"{why}; {_REMEDY}", unreliable=True))
                with contextlib.suppress(ProcessLookupError):
                    _remove(watch)
            return True

    async def _report(self, subject: str, notice: Notice) -> None:
        if subject not in self._reported:
            self._reported.add(subject)
            await self._tell(notice)

    def _poll(self, pids: Callable[[], list[int]]) -> dict[Watch, str]:
        """Register new watches at home, and replay events, and return the watches that have failed, with their paths. Blocking."""
        # Before the scan, which then finds each watch that is older than these events. It may also find one that is slightly younger.
        missed = self._undelivered + (list(_missed(self._root)) if self._has_watched else [])
        since, self._scanned_at = self._scanned_at - _TICK_S, time.monotonic()
        before, self._watches = self._watches, self._scan(pids)
        current = {(w.node, w.mask) for w in self._watches}
        for node, mask in current - {(w.node, w.mask) for w in before}:
            self._has_watched = True
            self._register(node, mask, since)
        ended = [w for w in before if (w.node, w.mask) not in current]
        self._undelivered = list(_missed(self._root)) if ended else []
        self._check_ended(ended, missed + self._undelivered)
        failed = _deliver(missed, self._watches, self._root)
        self._watches = [w for w in self._watches if w not in failed]
        self._replayed |= {m: self._scanned_at for m in missed if any(_affects(m, w) for w in self._watches)}
        return failed

    def _scan(self, pids: Callable[[], list[int]]) -> list[Watch]:
        """Return the guest's watches on home's files, and warn of any watch that has come and gone since the last scan."""
        began = time.thread_time()
        added = self._unseen | self._take_added()
        instances = [(pid, fd) for pid, its in procfs.targets(pids()).items() for fd, to in its.items() if to == inotify.TARGET]
        found = [entry for pid, fd in instances for entry in _watches(pid, fd)]
        self._cpu_s = time.thread_time() - began
        seen = {(w.pid, w.wd) for _, w in found}
        self._unseen = self._take_added() - seen
        if added - seen:
            why = "an inotify watch ended before home could monitor its file, so it reported no changes by programs at home"
            self._warnings["unseen"] = f"{why}; run it at home (mosrun -h) if it needs them"
        return [w for device, w in found if device == self._device and w.mask]

    def _take_added(self) -> set[tuple[int, int]]:
        """Return the process and number of each watch that was added since the last call."""
        samples, is_overrun = self._added.take() if self._added is not None else ([], False)
        added = {(sample.pid, sample.values[0]) for sample in samples}
        for pid, last in dict(sorted(added)).items():
            if is_overrun:  # the kernel numbers the watches in turn
                added |= {(pid, wd) for wd in range(self._highest.get(pid, 0) + 1, last)}
            self._highest[pid] = max(last, self._highest.get(pid, 0))
        if added:
            self._has_added, self._highest = True, {pid: wd for pid, wd in self._highest.items() if procfs.state(pid)}
        return added

    def _check_ended(self, ended: list[Watch], missed: list[Missed]) -> None:
        """Warn if a watch has ended while an event for it was on its way, unless the guest has just had the same event."""
        self._replayed = {m: at for m, at in self._replayed.items() if at > self._scanned_at - _REPEATED_S}
        if late := next((m for m in missed if m not in self._replayed and any(_affects(m, w) for w in ended)), None):
            why = f"an inotify watch on {os.fsdecode(late.path)} ended before it could report what a program at home did at about that time"
            self._warnings["late"] = f"{why}; {_REMEDY}"

    def _register(self, node: int, mask: int, since: float) -> None:
        if mask & _READS:
            why = "an inotify watch for reads or opens did not report those of programs at home in its first milliseconds"
            self._warnings["reads"] = f"{why}; run it at home (mosrun -h) if it needs them"
        try:
            os.getxattr(self._root, WATCH + b"%d.%d.%d" % (node, mask, (time.monotonic() - since) * 1000))
        except OSError as e:
            if e.errno in _UNMOUNTED:
                raise
            if e.errno not in (errno.ENOENT, errno.ESTALE):
                why = f"its inotify watches report no changes by programs at home, and home cannot detect any ({e.strerror})"
                self._warnings["unmonitored"] = f"{why}; {_REMEDY}"


def _affects(missed: Missed, watch: Watch) -> bool:
    return watch.node in (missed.directory, missed.file) and bool(watch.mask & missed.mask)


def _deliver(all_missed: list[Missed], watches: list[Watch], root: str) -> dict[Watch, str]:
    """Replay the missed events, and return the watches for which that is not possible, with their paths."""
    failed: dict[Watch, str] = {}
    for missed in all_missed:
        affected = [w for w in watches if _affects(missed, w) and w not in failed]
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


def _watches(pid: int, fd: int) -> Iterator[tuple[int, Watch]]:
    """Yield the watches of an inotify instance, each with its file's device. The node is valid only for a file of home."""
    for watch in inotify.watches(pid, fd):
        high, low = struct.unpack_from("=II", watch.handle.ljust(8, b"\0"))  # see fuse_encode_fh
        handle = struct.pack("=Ii", len(watch.handle), watch.handle_type) + watch.handle
        yield watch.device, Watch(pid, fd, watch.number, high << 32 | low, watch.mask, handle)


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
