"""Fork with a chosen PID, and create placeholder processes that only occupy a PID."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable

from mig.cell.namespaces.program import Duties, Program
from mig.kernel import libc

FOSTER, STAND_IN = "mig-foster", "mig-stand-in"


def clone(cgroup: int, *, sibling: bool) -> int:
    """Fork a child, or with ``sibling`` one of our parent, and return like fork(2). The caller must have only one thread, because this
    skips all fork handlers.

    With the descriptor of a ``cgroup``, the child starts there if clone3(2) is allowed. Moving it later waits for an RCU grace period.
    """
    if cgroup >= 0:
        with contextlib.suppress(OSError):
            return libc.clone3(cgroup=cgroup, sibling=sibling)
    return libc.clone(sibling=sibling)


def next_pid(pid: int) -> None:
    """Make ``pid``, if it is free, the next PID allocated in this PID namespace. No other process may fork in between."""
    with open("/proc/sys/kernel/ns_last_pid", "w") as f:
        f.write(str(pid - 1))


def fork_as(pid: int) -> int:
    """Fork a child with the given PID. If the PID is taken, reap the child and raise ``ChildProcessError``."""
    next_pid(pid)
    child = os.fork()
    if child == 0:
        if os.getpid() != pid:
            os._exit(1)
        return 0
    if child != pid:
        os.waitpid(child, 0)
        raise ChildProcessError(f"pid {pid} was wanted, {child} came")
    return child


def fork_placeholder(pid: int, program: Program, prepare: Callable[[], Duties]) -> None:
    """Fork an idle process group leader with this PID. It inherits that signals are ignored, and calls ``prepare`` for its duties."""
    if fork_as(pid) == 0:
        try:
            os.setpgid(0, 0)
            program.execute(STAND_IN, prepare())
        finally:
            os._exit(1)
    with contextlib.suppress(PermissionError):  # it has done so itself, before its exec
        os.setpgid(pid, pid)


def ignore_signals() -> None:
    """Ignore all catchable signals except SIGCHLD, because the guest may signal its whole group or all processes."""
    for sig in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}:
        signal.signal(sig, signal.SIG_IGN)


def accept_signals(uid: int, gid: int) -> None:
    """Call :func:`take_real_ids`, and block all signals so that they can be read."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    take_real_ids(uid, gid)


def take_real_ids(uid: int, gid: int) -> None:
    """Let user ``uid`` signal this process. It remains root, and cannot be traced."""
    os.setresgid(gid, -1, -1)  # the C library then calls access(2), which home serves only for the guest's IDs
    os.setresuid(uid, -1, -1)


def reset_signals() -> None:
    """Reset all signals to their default action before an exec, which would keep ignored signals ignored."""
    for sig in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(sig, signal.SIG_DFL)
