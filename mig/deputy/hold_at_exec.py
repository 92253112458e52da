"""Catch a process at its next exec, so that it can move before the first instruction of the new program (``mosrun -b``)."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable

from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import (
    PTRACE_EVENT_EXEC,
    PTRACE_EVENT_STOP,
    PTRACE_LISTEN,
    PTRACE_O_TRACEEXEC,
    STOP_SIGNALS,
    Tracee,
    TraceeDied,
    passed_on,
    ptrace,
)


def hold_at_exec(pid: int, cgroup: Cgroup, ready: Callable[[], None]) -> None:
    """Block until the single-threaded process ``pid`` execs, then leave it frozen in ``cgroup`` and untraced.

    The cgroup is created and the process is added to it. ``ready`` is called once the exec can no longer be missed. Signals and job
    control work as usual meanwhile. The calling thread is the tracer: if it exits early, the process keeps running.

    Raises:
        ProcessLookupError: the process exited without an exec.
        OSError: it has another tracer (``EPERM``), or could not be moved into the cgroup.
        TimeoutError: it could not be frozen; it keeps running, untraced.
    """
    cgroup.create()
    if pid not in cgroup.procs():
        cgroup.add(pid)
    tracee = Tracee(pid, PTRACE_O_TRACEEXEC, suspend_seccomp=False)
    try:
        try:
            ready()
        except BaseException:
            tracee.stop()  # only a stopped tracee can be detached
            raise
        _wait_for_exec(tracee)
        cgroup.freeze()  # a thread in a ptrace stop counts as frozen, and stays so after the detach
    except TraceeDied as e:
        raise ProcessLookupError(errno.ESRCH, f"process {pid} ended without an exec") from e
    except BaseException:
        tracee.detach()
        raise
    tracee.detach()


def _wait_for_exec(tracee: Tracee) -> None:
    while (status := tracee.wait()) >> 16 != PTRACE_EVENT_EXEC:
        if status >> 16 == PTRACE_EVENT_STOP and os.WSTOPSIG(status) in STOP_SIGNALS:
            ptrace(PTRACE_LISTEN, tracee.tid)  # a group stop: stay stopped until SIGCONT, as without a tracer
        else:
            tracee.cont(passed_on(status))
