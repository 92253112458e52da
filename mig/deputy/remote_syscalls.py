"""A process that stands frozen in its cgroup makes system calls for us, and stands there afterwards as if nothing had been.

One that we hold must not run on without us, as its guest may run elsewhere: it ends with us.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator

from mig.kernel import cgroup, procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import PTRACE_O_EXITKILL, Tracee

PAGE, PROT_READ, PROT_WRITE, MAP_PRIVATE_ANONYMOUS = 4096, 1, 2, 0x22


@contextlib.contextmanager
def lent(pid: int) -> Iterator[tuple[Tracee, int]]:
    """Its first thread, and a page in its memory for the arguments of calls.  Raises ``OSError``."""
    threads: dict[int, Tracee] = {}
    try:
        for tid in procfs.threads(pid):
            threads[tid] = Tracee(tid, Tracee.OPTIONS | PTRACE_O_EXITKILL)
            threads[tid].stop()
        with _thawed(threads[pid]) as room:
            yield threads[pid], room
    finally:
        for t in threads.values():
            t.detach()


@contextlib.contextmanager
def _thawed(leader: Tracee) -> Iterator[int]:
    """It alone; the others of its cgroup stand still meanwhile, and so do its other threads."""
    pid = leader.tid
    leader.begin()
    frozen = Cgroup(cgroup.of(pid))
    thawed = Cgroup(frozen.path.with_name(f"{frozen.path.name}-lent"))
    thawed.create()
    try:
        thawed.add(pid)
        try:
            room = leader.syscall("mmap", 0, PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE_ANONYMOUS, -1, 0)
            yield room
            leader.syscall("munmap", room, PAGE)
        finally:
            leader.undo()
            frozen.add(pid)
    except BaseException:
        if cgroup.of(pid) != frozen.path:
            os.kill(pid, signal.SIGKILL)
        raise
    finally:
        thawed.remove()
