"""Detect a process that depends on where its appends end, while others append too (:mod:`mig.homefs.special.appends`).

Once an append has landed elsewhere than the host assumes, its descriptor is *stale* until the process seeks, closes it or executes a
program. Home reports such appends at a limited rate. While it may be leaving some out, every write to that descriptor number counts as one.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time

from mig.cell.resources.local_calls import OnFailure
from mig.homefs import ioctls
from mig.homefs.callers import REPORT_BURST, REPORT_INTERVAL_S
from mig.homefs.inode_numbers import may_be
from mig.kernel import portable, procfs
from mig.kernel.tracepoints import Counter, Recorder, Sample, now_ns

MAX_BUFFERS = 128
"""The most small buffers that are sure to fit into the 256 pages of one FUSE request."""
_FEW_THREADS, _MAX_THREADS = 16, 256
"""Beyond a few threads, those that do not append get small recorders, and none for writes. Beyond the maximum they get none at all."""
_MAX_IDLE = 16
"""Number of watches that are kept while their descriptor is not stale."""
_MAX_NAMED = 10
"""The most files that get a warning about ``RWF_APPEND``."""
_LSEEK, _WRITE, _WRITEV, _CLOSE, _DUP2 = (f"syscalls/sys_enter_{call}" for call in ("lseek", "write", "writev", "close", "dup2"))
_EXEC, _SPLIT = "sched/sched_process_exec", "split"
"""``_SPLIT`` stands for a writev(2) with too many buffers."""
_INTERVAL_NS = int(REPORT_INTERVAL_S * 1e9)
_PAGES, _FEW_PAGES = 32, 2
_DRAIN_S = 0.05
"""Seconds between two checks while home may be leaving appends out. At other times only the first calls matter, which are kept."""


class _Watch:
    """The calls of one process on the descriptor number ``fd``."""

    def __init__(self, fd: int) -> None:
        self._conditions = dict.fromkeys((_LSEEK, _WRITE, _CLOSE), f"fd == {fd}") | {_DUP2: f"newfd == {fd}", _EXEC: "pid > 0"}
        self._conditions |= {_WRITEV: f"fd == {fd} && vlen <= {MAX_BUFFERS}", _SPLIT: f"fd == {fd} && vlen > {MAX_BUFFERS}"}
        self._recorders: dict[tuple[int, str], Recorder] = {}  # by thread and kind of call
        self._path, self._is_stale = "", False
        self._read_ns = self._unreported_until_ns = 0
        self._full_ns = 0  # when home's token bucket will be full again

    @property
    def follows_writes(self) -> bool:
        """Whether home may have left an append out since the last check."""
        return self._read_ns < self._unreported_until_ns

    @property
    def is_idle(self) -> bool:
        """Whether no call can cause a warning before home's next report."""
        return not (self._is_stale or self.follows_writes)

    def report(self, path: str, appender: int, threads: list[int]) -> None:
        """Note home's report of an append to ``path`` that has yet to return. Call :meth:`take` first. Raises ``OSError``."""
        self._path, self._is_stale, now = path, True, now_ns()
        self._full_ns = max(self._full_ns, now) + _INTERVAL_NS
        if self._full_ns - now > (REPORT_BURST - 1) * _INTERVAL_NS:
            self._unreported_until_ns = now + _INTERVAL_NS
        events = [event for event in self._conditions if event not in (_WRITE, _WRITEV) or self._unreported_until_ns]
        for tid in {appender, *threads[:_MAX_THREADS]}:
            is_full = tid == appender or len(threads) <= _FEW_THREADS
            for event in events if is_full else (_LSEEK, _CLOSE, _DUP2):
                pages = 1 if event == _EXEC else _PAGES if is_full else _FEW_PAGES
                if (old := self._recorders.get((tid, event))) is None or old.pages < pages:
                    name, fields = _WRITEV if event == _SPLIT else event, ["whence"] if event == _LSEEK else []
                    self._recorders[tid, event] = Recorder(name, self._conditions[event], fields, thread=tid, pages=pages, keeps_first=True)
                    if old is not None:
                        old.close()

    def take(self) -> set[str]:
        """Return the warnings for the calls since the last time."""
        warnings, until = set(), self._unreported_until_ns
        calls, cut_ns = self._new_calls()
        writes_cut_ns, seeks_cut_ns = min(cut_ns.get(_WRITE, until), cut_ns.get(_WRITEV, until)), cut_ns.get(_LSEEK, until)
        for call, event in calls:
            is_write = event in (_WRITE, _WRITEV, _SPLIT)
            self._is_stale |= (is_write and call.time_ns < until) or writes_cut_ns < min(call.time_ns, until)
            may_precede_lost_query = is_write and seeks_cut_ns < call.time_ns < until
            if self._is_stale and event == _SPLIT:
                warnings.add(ioctls.describe_split_append(self._path))
            if self._is_stale and (call.values == (os.SEEK_CUR,) or may_precede_lost_query):
                warnings.add(ioctls.describe_missed_seek(self._path))
            self._is_stale &= is_write
        if writes_cut_ns < until and _LSEEK in cut_ns:
            warnings.add(ioctls.describe_missed_seek(self._path))
        return warnings

    def _new_calls(self) -> tuple[list[tuple[Sample, str]], dict[str, int]]:
        """Return the calls with their kinds, and for each kind of which some are lost the time up to which none is."""
        calls: list[tuple[Sample, str]] = []
        cut_ns: dict[str, int] = {}
        is_idle, since, self._read_ns = self.is_idle, self._read_ns, now_ns()
        exited = {tid for tid in {tid for tid, _ in self._recorders} if procfs.state(tid) in (None, "Z")}
        for (tid, event), recorder in list(self._recorders.items()):
            new, is_overrun = recorder.take(until_ns=math.inf if tid in exited else self._read_ns)
            if not is_idle:
                calls += [(call, event) for call in new]
                if is_overrun:
                    cut_ns[event] = min(cut_ns.get(event, self._read_ns), new[-1].time_ns if new else since)
            if tid in exited:
                self._recorders.pop((tid, event)).close()
        return sorted(calls), cut_ns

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
        self._is_draining = False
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
            if watch.follows_writes and not self._is_draining:
                with contextlib.suppress(RuntimeError):  # no thread can be started; an overrun causes a warning
                    threading.Thread(target=self._drain, name="appends", daemon=True).start()
                    self._is_draining = True

    def _drain(self) -> None:
        while True:
            time.sleep(_DRAIN_S)
            with self._lock:
                if not (watches := [watch for watch in self._watches.values() if watch.follows_writes]):
                    self._is_draining = False
                    return
                for watch in watches:
                    self._due |= watch.take()

    def watch_flagged(self, cgroup: str, path: str) -> None:
        """Count the guest's calls with ``RWF_APPEND``, now that a write to ``path`` has met others' data beyond the host's end of file.

        Home reports the first such write, but only samples of the later ones.
        """
        with self._lock:
            if len(self._overwritten) < _MAX_NAMED:
                self._overwritten.add(path)
            try:
                self._flagged = self._flagged or Counter("syscalls/sys_enter_pwritev2", f"flags & {portable.RWF_APPEND}", cgroup=cgroup)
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
