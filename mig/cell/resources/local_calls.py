"""Trace the guest's system calls that the host's kernel executes without telling home: lseek(2), inotify_add_watch(2) and kill(2)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Any

from mig.kernel import procfs
from mig.kernel.tracepoints import Counter, Recorder
from mig.pids.ranges import PidRange, merge
from mig.tasks import POLL_S, poll

OnFailure = Callable[[OSError], None]
"""Called, in any thread, when a tracepoint cannot be used."""
_LSEEK, _ADD_WATCH = "syscalls/sys_enter_lseek", "syscalls/sys_exit_inotify_add_watch"
_ASKS_OR_SETS = "(whence == 0 || (whence == 1 && offset == 0))"
NOT_CRIU = 'comm != "ld.so"'
"""The filter that omits CRIU, which runs in the guest's cgroup under the name of its loader."""
_PROBES = [f"syscalls/sys_enter_{call}" for call in ("kill", "rt_sigqueueinfo", "pidfd_open")]
_MAX_DESCRIPTORS, _MAX_RANGES = 100, 28
"""The most descriptors or PID ranges in one filter, whose text has to fit in a page."""
_MAX_FILTERS = 4
"""The most filters among which the PIDs are divided."""


def record_new_watches(cgroup: Path, on_failure: OnFailure) -> Recorder | None:
    """Record the watch descriptors that inotify_add_watch(2) returns. This slows down every system call on the host."""
    return _record(on_failure, _ADD_WATCH, "ret >= 0", ["ret"], cgroup=str(cgroup), pages=4, wakes=True)


def record_probes(cgroup: Path, own: Iterable[PidRange], on_failure: OnFailure) -> list[Recorder]:
    """Record the PIDs that are given to kill(2), sigqueue(3) and pidfd_open(2); a process group's is negative.

    Those in the largest of the ranges ``own`` are left out. The result is empty after a failure.
    """
    largest = sorted(sorted(merge(own), key=lambda r: -r.size)[: _MAX_RANGES * _MAX_FILTERS])
    first, rest = largest[:_MAX_RANGES], [largest[at : at + _MAX_RANGES] for at in range(_MAX_RANGES, len(largest), _MAX_RANGES)]
    spans = {PidRange(ranges[0].first, ranges[-1].last): ranges for ranges in rest}  # each has a filter of its own
    conditions = [_outside([*first, *spans]), *(f"{_inside(span)}&&{_outside(ranges)}" for span, ranges in spans.items())]
    with contextlib.ExitStack() as stack:
        try:
            kinds = [(event, condition) for event in _PROBES for condition in conditions]
            made = (Recorder(*kind, ["pid"], cgroup=str(cgroup), wakes=True, reusable=False) for kind in kinds)
            recorders = [stack.enter_context(contextlib.closing(recorder)) for recorder in made]
        except OSError as e:
            on_failure(e)
            return []
        stack.pop_all()
    return recorders


def _outside(ranges: list[PidRange]) -> str:
    """Return the filter for the PIDs and process groups outside ``ranges``."""
    groups = [(end - r.last, end - r.first) for r in ranges for end in (1 << 32, 1 << 64)]  # the field is the unsigned register
    return "&&".join(["pid!=0", *(f"(pid<{first}||pid>{last})" for first, last in (*ranges, *groups))])


def _inside(r: PidRange) -> str:
    """Return the filter for the PIDs and process groups in a range."""
    spans = [r, *((end - r.last, end - r.first) for end in (1 << 32, 1 << 64))]
    return f"({'||'.join(f'(pid>={first}&&pid<={last})' for first, last in spans)})"


def record_parent_death_signals(cgroup: Path, on_failure: OnFailure) -> Recorder | None:
    """Record the signals that are set with ``PR_SET_PDEATHSIG``."""
    condition = f"option == 1 && {NOT_CRIU}"
    return _record(on_failure, "syscalls/sys_enter_prctl", condition, ["arg2"], cgroup=str(cgroup), wakes=True)


def record_parent_queries(cgroup: Path, on_failure: OnFailure) -> Recorder | None:
    """Record the calls of getppid(2)."""
    return _record(on_failure, "syscalls/sys_enter_getppid", NOT_CRIU, [], cgroup=str(cgroup), pages=32)


def record_children_usage(cgroup: Path, on_failure: OnFailure) -> Recorder | None:
    """Record the calls of getrusage(2) with ``RUSAGE_CHILDREN``, which is -1."""
    condition = f"who == {(1 << 32) - 1} || who == {(1 << 64) - 1}"  # the field is the unsigned register
    return _record(on_failure, "syscalls/sys_enter_getrusage", condition, [], cgroup=str(cgroup), pages=32)


def record_signals_to(cgroup: Path, pid: int, on_failure: OnFailure) -> Recorder | None:
    """Record the calls of kill(2) for the process ``pid``."""
    return _record(on_failure, "syscalls/sys_enter_kill", f"pid == {pid}", [], cgroup=str(cgroup), pages=1)


def record_execs(tid: int, on_failure: OnFailure) -> Recorder | None:
    """Record when the thread with the host ID ``tid`` executes a program."""
    return _record(on_failure, "sched/sched_process_exec", "pid > 0", [], thread=tid, pages=1)


def record_all_execs(cgroup: Path, on_failure: OnFailure) -> Recorder | None:
    """Record the processes in ``cgroup`` that execute a program."""
    return _record(on_failure, "sched/sched_process_exec", NOT_CRIU, [], cgroup=str(cgroup), wakes=True)


async def wait_for_hit(
    recorder: Recorder | None, timeout: float | None = None, *, or_until: Callable[[], bool] | None = None,
    wake: asyncio.Event | None = None,
) -> None:  # fmt: skip
    """Wait until ``recorder`` has a hit that has not been taken, for ``timeout`` seconds, or until polling finds ``or_until`` true.

    The event ``wake`` ends the wait too, and may be set afterwards.
    """
    loop, is_hit = asyncio.get_running_loop(), wake or asyncio.Event()
    for fd in (fds := recorder.fds if recorder is not None else []):
        loop.add_reader(fd, is_hit.set)
    try:
        if recorder is not None and recorder.has_news:  # adding the descriptor to an epoll has consumed that wake-up
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await (is_hit.wait() if or_until is None else poll(or_until, POLL_S, is_hit))
    finally:
        for fd in fds:
            loop.remove_reader(fd)


def record_seeks(cgroup: Path, fds: Collection[int], on_failure: OnFailure) -> Recorder | None:
    """Record descriptor and ``whence`` of the calls of lseek(2) that ask for or set the offset of at least the descriptors ``fds``."""
    condition = f"{_ASKS_OR_SETS} && {_any_of(fds) if len(fds) <= _MAX_DESCRIPTORS else f'fd >= {min(fds)} && fd <= {max(fds)}'}"
    return _record(on_failure, _LSEEK, condition, ["fd", "whence"], cgroup=str(cgroup), pages=32)


def record_redirections(cgroup: Path, fds: Collection[int], on_failure: OnFailure) -> list[Recorder]:
    """Record forks, and both descriptors of the calls of dup2(2) and dup3(2) that replace one of the numbers ``fds``."""
    condition = _any_of(sorted(fds)[:_MAX_DESCRIPTORS], "newfd")
    made = (
        _record(on_failure, f"syscalls/sys_enter_{call}", condition, ["oldfd", "newfd"], cgroup=str(cgroup), pages=32, forks=call == "dup2")
        for call in ("dup2", "dup3")
    )
    return [recorder for recorder in made if recorder is not None]


class StaleOffsets:
    """Detects processes that ask for or set a shared file offset after they have read or written where the host's offset is not home's.

    The count ends at an exec, because many programs ask for the offsets of their standard streams when they start, without using them.
    """

    def __init__(self, on_failure: OnFailure) -> None:
        self._on_failure = on_failure
        self._counters: dict[tuple[int, int], tuple[Counter, str]] = {}  # by PID and inode, with the file's path

    def watch(self, tid: int, ino: int) -> None:
        """Count the calls of the process of ``tid`` on its descriptors of the file ``ino``. Blocking. Raises ``ProcessLookupError``."""
        pid = procfs.status(tid).tgid
        found = [d for d in procfs.descriptors(pid).values() if d.ino == ino and d.target.startswith("/")][:_MAX_DESCRIPTORS]
        if found and (pid, ino) not in self._counters:
            condition = f"{_ASKS_OR_SETS} && {_any_of([d.fd for d in found])}"
            threads = procfs.threads(pid)
            try:
                self._counters[pid, ino] = Counter(_LSEEK, condition, threads=threads, until_exec=True), found[0].target
            except OSError as e:
                self._on_failure(e)

    def take(self) -> set[str]:
        """Return the paths of the files with such a call since the last time."""
        paths = set()
        for key, (counter, path) in self._counters.copy().items():
            has_exited = procfs.has_exited(key[0])
            if counter.read():
                paths.add(path)
            if has_exited or path in paths:
                self._counters.pop(key)[0].close()
        return paths

    def close(self) -> None:
        """Stop counting. Idempotent."""
        while self._counters:
            self._counters.popitem()[1][0].close()


def _any_of(fds: Collection[int], field: str = "fd") -> str:
    return f"({' || '.join(f'{field} == {fd}' for fd in fds)})"


def _record(on_failure: OnFailure, event: str, condition: str, fields: list[str], **where: Any) -> Recorder | None:
    try:
        return Recorder(event, condition, fields, **where)
    except OSError as e:
        on_failure(e)
        return None
