"""Detect a process that depends on where its appends end, while others append too (:mod:`mig.homefs.special.appends`).

Once an append has landed elsewhere than the host assumes, its descriptor is *stale* until the process seeks, closes it or executes a
program. Home reports such appends at a limited rate. While it may be leaving some out, every write to that descriptor number counts as one.
"""

from __future__ import annotations

import os
import threading
import time

from mig.cell.resources.local_calls import OnFailure
from mig.homefs import ioctls
from mig.homefs.callers import REPORT_BURST, REPORT_INTERVAL_S
from mig.homefs.inode_numbers import may_be
from mig.kernel import clocks, procfs
from mig.kernel.tracepoints import Counter, Recorder, Sample

MAX_BUFFERS = 128
"""The most small buffers that are sure to fit into the 256 pages of one FUSE request."""
_FEW_THREADS, _MAX_THREADS = 16, 256
"""Beyond a few threads, those that do not append get small recorders, and none for writes. Beyond the maximum they get none at all."""
_MAX_IDLE = 16
"""Number of watches that are kept while their descriptor is not stale."""
_MAX_NAMED = 10
"""The most files that get a warning about ``RWF_APPEND``."""
_LSEEK, _WRITE, _WRITEV, _CLOSE, _DUP2 = (f"syscalls/sys_enter_{call}" for call in ("lseek", "write", "writev", "close", "dup2"))
_EXEC = "sched/sched_process_exec"
_FIELDS = {_LSEEK: ["whence"], _WRITEV: ["vlen"]}
_INTERVAL_NS = int(REPORT_INTERVAL_S * 1e9)
_PAGES, _FEW_PAGES, _CALLS_PER_PAGE = 32, 2, 47
"""The sizes of a recorder, and a number of calls that each page is sure to hold."""


class _Watch:
    """The calls of one process on the descriptor number ``fd``."""

    def __init__(self, fd: int) -> None:
        self._conditions = dict.fromkeys((_LSEEK, _WRITE, _WRITEV, _CLOSE), f"fd == {fd}") | {_DUP2: f"newfd == {fd}", _EXEC: "pid > 0"}
        self._recorders: dict[tuple[int, str], Recorder] = {}  # by thread and tracepoint
        self._path, self._is_stale, self._offset_ns = "", False, clocks.monotonic_offset()
        self._read_ns = self._unreported_until_ns = 0
        self._full_ns = 0  # when home's token bucket will be full again

    def _now_ns(self) -> int:
        return time.monotonic_ns() - self._offset_ns

    @property
    def is_idle(self) -> bool:
        """Whether no call can cause a warning before home's next report."""
        return not self._is_stale and self._read_ns >= self._unreported_until_ns

    def report(self, path: str, appender: int, threads: list[int]) -> None:
        """Note home's report of an append to ``path`` that has yet to return. Call :meth:`take` first. Raises ``OSError``."""
        self._path, self._is_stale, now = path, True, self._now_ns()
        self._full_ns = max(self._full_ns, now) + _INTERVAL_NS
        if self._full_ns - now > (REPORT_BURST - 1) * _INTERVAL_NS:
            self._unreported_until_ns = now + _INTERVAL_NS
        events = [event for event in self._conditions if event != _WRITE or self._unreported_until_ns]
        for tid in {appender, *threads[:_MAX_THREADS]}:
            is_full = tid == appender or len(threads) <= _FEW_THREADS
            for event in events if is_full else (_LSEEK, _CLOSE, _DUP2):
                pages = 1 if event == _EXEC else _PAGES if is_full else _FEW_PAGES
                if (old := self._recorders.get((tid, event))) is None or old.pages < pages:
                    self._recorders[tid, event] = Recorder(event, self._conditions[event], _FIELDS.get(event, ()), thread=tid, pages=pages)
                    if old is not None:
                        old.close()

    def take(self) -> set[str]:
        """Return the warnings for the calls since the last time."""
        warnings = set()
        for call, event in self._new_calls():
            if event in (_WRITE, _WRITEV):
                self._is_stale |= call.time_ns < self._unreported_until_ns
                if self._is_stale and event == _WRITEV and call.values[0] > MAX_BUFFERS:
                    warnings.add(ioctls.describe_split_append(self._path))
                continue
            if self._is_stale and call.values == (os.SEEK_CUR,):
                warnings.add(ioctls.describe_missed_seek(self._path))
            self._is_stale = False
        return warnings

    def _new_calls(self) -> list[tuple[Sample, str]]:
        calls: list[tuple[Sample, str]] = []
        is_idle, since, self._read_ns = self.is_idle, self._read_ns, self._now_ns()
        exited = {tid for tid in {tid for tid, _ in self._recorders} if procfs.state(tid) in (None, "Z")}
        complete_ns = since
        for (tid, event), recorder in list(self._recorders.items()):
            if not is_idle and (event != _WRITE or since < self._unreported_until_ns):
                new = [call for call in recorder.read(since) if tid in exited or call.time_ns < self._read_ns]
                calls += [(call, event) for call in new]
                if len(new) > recorder.pages * _CALLS_PER_PAGE and event not in (_WRITE, _WRITEV):  # a seek or close may be overwritten
                    complete_ns, self._is_stale = max(complete_ns, new[-1].time_ns), False
            if tid in exited:
                self._recorders.pop((tid, event)).close()
        return sorted((call, event) for call, event in calls if call.time_ns >= complete_ns)

    def close(self) -> None:
        """Stop recording. Idempotent."""
        while self._recorders:
            self._recorders.popitem()[1].close()


class StaleAppends:
    """The watches on one guest's stale descriptors. All methods block, and may be called from any thread."""

    def __init__(self, on_failure: OnFailure) -> None:
        self._on_failure = on_failure
        self._watches: dict[tuple[int, int], _Watch] = {}  # by PID and descriptor
        self._due: set[str] = set()
        self._given: set[str] = set()
        self._flagged: Counter | None = None  # calls with RWF_APPEND
        self._overwritten: set[str] = set()
        self._prune_at = 2 * _MAX_IDLE
        self._lock = threading.Lock()

    def watch(self, tid: int, fd: int, ino: int) -> None:
        """Watch the descriptor through which ``tid`` is appending to the file ``ino``. Raises ``ProcessLookupError``."""
        pid, d = procfs.status(tid).tgid, procfs.descriptor(tid, fd)
        if not may_be(d.ino, ino):
            return
        if len(self._watches) >= self._prune_at:  # a script starts hundreds of processes per second
            self._poll()
        threads = procfs.threads(pid)
        with self._lock:
            watch = self._watches.setdefault((pid, fd), _Watch(fd))
            self._due |= watch.take()
            try:
                watch.report(d.target, tid, threads)
            except OSError as e:
                self._on_failure(e)

    def watch_flagged(self, cgroup: str, path: str) -> None:
        """Count the guest's calls with ``RWF_APPEND``, now that a write to ``path`` has met others' data beyond the host's end of file.

        Home reports the first such write, but only samples of the later ones.
        """
        with self._lock:
            if len(self._overwritten) < _MAX_NAMED:
                self._overwritten.add(path)
            try:
                self._flagged = self._flagged or Counter("syscalls/sys_enter_pwritev2", f"flags & {os.RWF_APPEND}", cgroup=cgroup)
            except OSError as e:
                self._on_failure(e)

    def _poll(self) -> None:
        with self._lock:
            if self._flagged is not None and self._flagged.read():
                what = "its write with RWF_APPEND may have overwritten what another process had appended to"
                self._due |= {f"{what} {path}; open the file with O_APPEND instead" for path in self._overwritten}
            for key, watch in list(self._watches.items()):
                has_exited = procfs.state(key[0]) is None
                self._due |= watch.take()
                if has_exited:
                    self._watches.pop(key).close()
            for key in [key for key, watch in self._watches.items() if watch.is_idle][:-_MAX_IDLE]:
                self._watches.pop(key).close()
            self._prune_at = 2 * max(_MAX_IDLE, len(self._watches))

    def take(self) -> set[str]:
        """Return the warnings that have become due. Each is returned once."""
        self._poll()
        with self._lock:
            due, self._due = self._due - self._given, set()
            self._given |= due
            return due

    def close(self) -> None:
        """Stop watching. Idempotent."""
        with self._lock:
            if self._flagged is not None:
                self._flagged.close()
            while self._watches:
                self._watches.popitem()[1].close()
