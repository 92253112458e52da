"""Keep the processes that ask for CPU numbers (:mod:`mig.cpu.numbers`) on the CPUs that they have counted.

A process that arrives may have counted those of any node on which its job has run. All arriving processes are confined at first, so that
their examination does not prolong the pause. One that starts here counts home's, because ``/sys`` is home's; the file server holds the
open of a file with such code until we have confined the process (:mod:`mig.homefs.special.getcpu_files`).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
from collections.abc import Callable, Iterable

from mig import losses
from mig.cpu import numbers, programs
from mig.criu.process_attrs import Settings
from mig.kernel import procfs
from mig.messages.home import Notice

_REVIEW_S = 1.0
_EXITED = ProcessLookupError, FileNotFoundError
_ENVIRONMENT_AT = {59: 2, 322: 3}  # execve and execveat: which argument has it
_MAX_STRINGS, _MAX_LENGTH = 4096, 1024
_LOADER = re.compile(r".*/ld[-.][^/]*")


class CpuConfinement:
    """The CPU affinities that a guest gets on ``node``."""

    def __init__(self, node: str) -> None:
        self._node, self._scanner = node, numbers.Scanner()
        self._settings = Settings()
        self._limits: dict[bytes, int] = {}  # the CPU count that a process may have read, by the auxv of its exec, if it has arrived
        self._homes: int | None = None  # the count for all other processes, if it is less than ours and any of them needs it
        self._loading: dict[int, bytes] = {}  # by process: its auxv when it opened such a file, which it may not have mapped yet
        self._unpinned: set[int] = set()  # processes with a thread whose own CPU is missing here
        self._original: dict[int, tuple[set[int], set[int]]] = {}  # by thread: the mask that it got at the arrival, and the one before
        self._replaced: dict[frozenset[int], set[int]] = {}  # by imposed mask: the one before, for threads that have inherited it
        self._examined: dict[int, tuple[bytes, str, str]] = {}  # by process: auxv, VmLib, and the file that asks for CPU numbers
        self._lock, self._is_needed = asyncio.Lock(), asyncio.Event()
        self._notices: list[Notice] = []
        self._told: set[str] = set()
        self.limit = 0
        """The number of CPUs to which a process was last confined; 0 if none was."""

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

    async def before_start(self, settings: Settings, pid: int) -> None:
        """Examine the program of a job that has not run yet. Home has opened it when it could not ask us."""
        self._settings = settings
        if 0 < (limit := settings.fewest_cpus) < numbers.count():
            with contextlib.suppress(*_EXITED):
                if path := await asyncio.to_thread(self._scanner.find_at_exec, pid):
                    self._homes = limit
                    self._confine(pid, path, limit, is_timely=True)
                    self._is_needed.set()

    async def before_open(self, pid: int, call: procfs.Syscall, ino: int, path: str, homes: int) -> None:
        """Confine a process if its ``call`` is about to load the file ``ino``, which asks for CPU numbers. Home has ``homes`` CPUs."""
        async with self._lock:
            self._homes = homes
            self._scanner.known.add(ino)
            self._is_needed.set()
            await asyncio.to_thread(self._confine_loader, pid, call, path, homes)

    def _confine_loader(self, pid: int, call: procfs.Syscall, path: str, homes: int) -> None:
        if call.nr in _ENVIRONMENT_AT:
            environment = _read_strings(pid, call.args[_ENVIRONMENT_AT[call.nr]])
        elif not programs.has_linker(pid) or any(m.start <= call.pc < m.end and _LOADER.fullmatch(m.path) for m in procfs.maps(pid)):
            environment = procfs.environment(pid)  # a static program has its own dlopen
        else:  # it copies or links the file
            return
        if not numbers.is_exempt(path, environment):
            auxv = self._loading[pid] = _auxv(pid)
            self._confine(pid, path, homes if call.nr in _ENVIRONMENT_AT else min(homes, self._limits.get(auxv, homes)), is_timely=True)

    async def run(self, pids: Callable[[], list[int]]) -> None:
        """Release the processes that ask for no CPU numbers, and find those that begin to. Runs until cancelled."""
        await self._is_needed.wait()
        while True:
            for pid in pids():
                async with self._lock:
                    with contextlib.suppress(*_EXITED):
                        await asyncio.to_thread(self._review, pid)
            async with self._lock:
                alive = set(pids())
                self._examined = {pid: found for pid, found in self._examined.items() if pid in alive}
                self._loading = {pid: auxv for pid, auxv in self._loading.items() if pid in alive}
            await asyncio.sleep(_REVIEW_S)

    def _review(self, pid: int) -> None:
        limit = self._limits.get(auxv := _auxv(pid), self._homes)
        if not any(auxv) or (limit is None and os.sched_getaffinity(pid) not in self._settings.imposed):  # no auxv: it is in an exec
            return
        libraries, earlier = procfs.status(pid).fields.get("VmLib", ""), self._examined.get(pid, ())
        if earlier[:2] != (auxv, libraries):
            self._examined[pid] = auxv, libraries, self._scanner.find(pid, searches=auxv in self._limits)
        if (path := self._examined[pid][2]) and limit is not None:
            self._confine(pid, path, limit, is_timely=False)
        elif earlier[:1] != (auxv,) and self._loading.get(pid) != auxv:
            self._release(pid)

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
            self.limit = limit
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


def _read_strings(pid: int, array: int) -> list[bytes]:
    """Return the beginnings of the strings in an array of pointers that ends with NULL, as far as it can be read."""
    found = []
    with open(f"/proc/{procfs.live_thread(pid)}/mem", "rb", buffering=0) as memory, contextlib.suppress(OSError, OverflowError):
        for at in range(array, array + 8 * _MAX_STRINGS, 8):
            if not (pointer := int.from_bytes(os.pread(memory.fileno(), 8, at), "little")):
                break
            found.append(os.pread(memory.fileno(), _MAX_LENGTH, pointer).partition(b"\0")[0])
    return found


def _auxv(pid: int) -> bytes:
    """Return what identifies the process's current exec. Its forked children have the same."""
    return procfs.read(f"/proc/{procfs.live_thread(pid)}/auxv")
