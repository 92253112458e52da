"""Inject system calls into a process that is frozen in its cgroup, and leave it frozen and unchanged afterwards.

The process is killed if its tracer dies, because it must not resume while its guest may be running elsewhere.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator

from mig.kernel import cgroup, procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import PTRACE_O_EXITKILL, WALL, Tracee

PAGE, PROT_READ, PROT_WRITE, MAP_PRIVATE_ANONYMOUS = 4096, 1, 2, 0x22


@contextlib.contextmanager
def injecting(pid: int) -> Iterator[tuple[Tracee, int]]:
    """Yield the frozen process's main thread, ready for injected calls, and the address of a scratch page in it. Raises ``OSError``."""
    threads: dict[int, Tracee] = {}
    try:
        for tid in procfs.threads(pid):
            threads[tid] = Tracee(tid, Tracee.OPTIONS | PTRACE_O_EXITKILL)
            threads[tid].stop()
        with _thawed(threads[pid]) as scratch:
            yield threads[pid], scratch
    finally:
        for t in reversed(threads.values()):
            try:
                t.detach()
            except ProcessLookupError:  # it was killed, and its parent cannot wait for it before its tracer has
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(t.tid, WALL)


@contextlib.contextmanager
def _thawed(leader: Tracee) -> Iterator[int]:
    """Thaw only this process, by moving it to a temporary cgroup, and yield a scratch page. Its other threads stay in ptrace stops."""
    pid = leader.tid
    leader.begin()
    frozen = Cgroup(cgroup.of(pid))
    thawed = Cgroup(frozen.path.with_name(f"{frozen.path.name}-lent"))
    thawed.create()
    try:
        thawed.add(pid)
        try:
            scratch = leader.syscall("mmap", 0, PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE_ANONYMOUS, -1, 0)
            yield scratch
            leader.syscall("munmap", scratch, PAGE)
        finally:
            leader.undo()
            frozen.add(pid)
    except BaseException:
        if cgroup.of(pid) != frozen.path:
            os.kill(pid, signal.SIGKILL)
        raise
    finally:
        thawed.remove()
