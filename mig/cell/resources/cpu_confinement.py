"""Keep the processes that ask for CPU numbers (:mod:`mig.cpu.numbers`) on the CPUs that they have counted.

A process that arrives may have counted those of any node on which its job has run. One that starts here counts home's, because ``/sys``
is home's; the file server holds that read until we have examined the process. All arriving processes are confined at first, so that
the examination does not prolong the pause.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Callable, Iterable

from mig import losses
from mig.cpu import numbers
from mig.criu.process_attrs import Settings
from mig.kernel import procfs
from mig.messages.home import Notice

_REVIEW_S = 1.0
_EXITED = ProcessLookupError, FileNotFoundError


class CpuConfinement:
    """The CPU affinities that a guest gets on ``node``."""

    def __init__(self, node: str) -> None:
        self._node, self._scanner = node, numbers.Scanner()
        self._settings = Settings()
        self._limits: dict[bytes, int] = {}  # the CPU count that a process may have read, by the auxv of its exec
        self._unpinned: set[int] = set()  # processes with a thread whose own CPU is missing here
        self._original: dict[int, tuple[set[int], set[int]]] = {}  # by thread: the mask that it got at the arrival, and the one before
        self._replaced: dict[frozenset[int], set[int]] = {}  # by imposed mask: the one before, for threads that have inherited it
        self._examined: dict[int, tuple[bytes, str, str]] = {}  # by process: auxv, VmLib, and the file that asks for CPU numbers
        self._lock, self._is_needed = asyncio.Lock(), asyncio.Event()
        self._notices: list[Notice] = []
        self._told: set[str] = set()

    def begin(self, settings: Settings, pids: Iterable[int], *, at_home: bool) -> None:
        """Confine the frozen processes ``pids``, which have run before, if this node has further CPUs or they have pinned threads."""
        self._settings, here = settings, numbers.count()
        limit, own = settings.fewest_cpus or here, {} if at_home else settings.own_cpus()
        if limit >= here and all(len(mask) > 1 for mask in own.values()):
            return
        for pid in pids:
            self._is_needed.set()
            with contextlib.suppress(*_EXITED):
                self._limits[_auxv(pid)] = limit
                for tid in procfs.threads(pid):
                    before, wanted = os.sched_getaffinity(tid), set(own.get(procfs.inner(pid, tid), ()))
                    mask = self._below(before, limit)
                    if len(wanted) == 1 and not wanted <= mask:
                        self._unpinned.add(pid)
                    self._original[tid] = _bind(tid, mask & wanted or mask), before

    def _below(self, mask: set[int], limit: int) -> set[int]:
        """Return the CPUs of ``mask`` below ``limit``, or else all such CPUs that we may use, or else ``mask``."""
        allowed = {cpu for cpu in mask if cpu < limit} or {cpu for cpu in os.sched_getaffinity(0) if cpu < limit} or mask
        if allowed != mask and allowed not in self._settings.imposed:
            self._settings.imposed.append(allowed)
            self._replaced[frozenset(allowed)] = mask
        return allowed

    async def before_count(self, pid: int, homes: int) -> None:
        """Examine a process that is about to learn that there are ``homes`` CPUs."""
        async with self._lock:
            auxv = _auxv(pid)
            self._limits[auxv] = min(homes, self._limits.get(auxv, homes))
            await asyncio.to_thread(self._review, pid, is_timely=True)
        self._is_needed.set()

    async def run(self, pids: Callable[[], list[int]]) -> None:
        """Release the processes that ask for no CPU numbers, and find those that begin to. Runs until cancelled."""
        await self._is_needed.wait()
        while True:
            for pid in pids():
                async with self._lock:
                    with contextlib.suppress(*_EXITED):
                        await asyncio.to_thread(self._review, pid, is_timely=False)
            self._examined = {pid: self._examined[pid] for pid in pids() if pid in self._examined}
            await asyncio.sleep(_REVIEW_S)

    def _review(self, pid: int, *, is_timely: bool) -> None:
        limit = self._limits.get(auxv := _auxv(pid))
        if limit is None and os.sched_getaffinity(pid) not in self._settings.imposed:
            return
        libraries, earlier = procfs.status(pid).fields.get("VmLib", ""), self._examined.get(pid, ())
        if is_timely or earlier[:2] != (auxv, libraries):
            self._examined[pid] = auxv, libraries, self._scanner.find(pid)
        if not (path := self._examined[pid][2]) and earlier[:1] != (auxv,):
            self._release(pid)
        elif path and limit is not None:
            self._confine(pid, path, limit, is_timely=is_timely)

    def _release(self, pid: int) -> None:
        for tid in procfs.threads(pid):
            with contextlib.suppress(*_EXITED):
                mask = os.sched_getaffinity(tid)
                given, before = self._original.pop(tid, (None, None))
                if before is not None and mask == given:
                    _bind(tid, before)
                elif wider := self._replaced.get(frozenset(mask)):
                    _bind(tid, wider)

    def _confine(self, pid: int, path: str, limit: int, *, is_timely: bool) -> None:
        seen: set[int] = set()
        while threads := set(procfs.threads(pid)) - seen:  # a new thread has its creator's mask
            seen |= threads
            masks = [self._confine_thread(tid, limit) for tid in threads]
            if any(after >= limit or (before >= limit and not is_timely) for before, after in masks):
                what = f"{path} asks for the number of its CPU, and on {self._node} may have got one beyond the {limit} that it has counted"
                self._tell(f"{what}; {losses.RUN_AGAIN}", prints=True)
            if all(before == after for before, after in masks):
                break
        if pid in self._unpinned:
            what = f"{path} asks for the number of its CPU, and a thread of it cannot stay bound to its own CPU on {self._node}"
            self._tell(f"{what}; {losses.RUN_AGAIN}", prints=True)
        if limit < (here := numbers.count()):
            what = f"{path} asks for the number of its CPU, so it uses only the first {limit} of the {here} on {self._node}"
            self._tell(f"{what}; set {numbers.ALL_CPUS}=1 if it works with any number", prints=False)

    def _confine_thread(self, tid: int, limit: int) -> tuple[int, int]:
        """Return the highest CPU that the thread could use before and afterwards."""
        with contextlib.suppress(*_EXITED):
            if max(before := os.sched_getaffinity(tid)) >= limit:
                return max(before), max(_bind(tid, self._below(before, limit)))
        return 0, 0

    def _tell(self, text: str, *, prints: bool) -> None:
        if text not in self._told:
            self._told.add(text)
            self._notices.append(Notice(kind="limits", text=text, prints=prints))

    def take(self) -> list[Notice]:
        """Return the notices that have become due. Each is returned once."""
        return [self._notices.pop(0) for _ in range(len(self._notices))]


def _bind(tid: int, mask: set[int]) -> set[int]:
    """Set a thread's affinity, unless its cpuset has none of these CPUs, and return the result."""
    try:
        os.sched_setaffinity(tid, mask)
    except OSError as e:
        if e.errno != errno.EINVAL:
            raise
    return os.sched_getaffinity(tid)


def _auxv(pid: int) -> bytes:
    """Return what identifies the process's current exec. Its forked children have the same."""
    return procfs.read(f"/proc/{procfs.live_thread(pid)}/auxv")
