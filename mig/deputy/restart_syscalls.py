"""Restart the system calls that a CRIU dump interrupts.

A thread stopped in ``nanosleep``, ``poll`` or a timed ``futex`` wait would resume through ``restart_syscall``, whose state is in the
kernel. CRIU cannot save that state and makes the call return EINTR, both in the image and in the original process. So each thread's call
is recorded before the dump, and the thread is rewound to repeat it afterwards.

This is exact for sleeps that report their remaining time (``rem``), waits without a timeout, and waits for an absolute time. A sleep or
poll with a relative timeout and no ``rem`` restarts its full timeout, so it returns late.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from mig.kernel import procfs
from mig.kernel.ptrace import NO_SYSCALL, U64, Tracee

NR_CLONE, NR_VFORK, NR_CLONE3 = 56, 58, 435
CLONE_VFORK = 0x4000
NR_POLL, NR_NANOSLEEP, NR_FUTEX, NR_CLOCK_NANOSLEEP = 7, 35, 202, 230
TIMER_ABSTIME = 1
FUTEX_WAIT = 0
FUTEX_CMD_MASK = 0x7F  # without FUTEX_PRIVATE_FLAG and FUTEX_CLOCK_REALTIME
EINTR = -errno.EINTR & U64


@dataclass(frozen=True)
class Call:
    """A thread that is blocked in a system call. ``pid`` and ``tid`` are in our namespace; ``args`` are the registers rdi … r9."""

    pid: int
    tid: int
    nr: int
    args: tuple[int, ...]


def calls(threads: Iterable[tuple[int, int]]) -> list[Call]:
    """Return the system calls that these (pid, tid) pairs are in. Call this while they are frozen, before the dump."""
    out = []
    for pid, tid in threads:
        with contextlib.suppress(ProcessLookupError):  # ended before the freeze
            if (call := procfs.syscall(pid, tid)) is not None:
                out.append(Call(pid, tid, call.nr, call.args))
    return out


def interrupted(waiting: Iterable[Call]) -> list[Call]:
    """Return the calls that a CRIU dump would make fail with EINTR."""
    return [c for c in waiting if _is_broken_by_criu(c.nr, c.args)]


def in_vfork(waiting: Iterable[Call]) -> int:
    """Return the PID of a process that is waiting for its vfork child to exec or exit, or 0 if there is none."""
    # A fork that the freeze interrupted restarts by itself. clone3 has its flags in memory, so it always counts.
    return next((c.pid for c in waiting if c.nr in (NR_VFORK, NR_CLONE3) or (c.nr == NR_CLONE and c.args[0] & CLONE_VFORK)), 0)


def _is_broken_by_criu(nr: int, args: tuple[int, ...]) -> bool:
    if nr == NR_CLOCK_NANOSLEEP:
        return not args[1] & TIMER_ABSTIME  # an absolute one is restarted like a read
    if nr == NR_FUTEX:
        # only with a timeout; FUTEX_WAIT's is relative and leaves no remainder: EINTR, which its callers must expect, is the better answer
        return args[3] != 0 and args[1] & FUTEX_CMD_MASK != FUTEX_WAIT
    return nr in (NR_POLL, NR_NANOSLEEP)


def again(call: Call, ax: int, ip: int) -> dict[str, int] | None:
    """Return the register changes (in CRIU's names: ax, orig_ax, ip, di, dx) that make the thread repeat its call with the remaining
    time.

    Return None if the call did not fail with EINTR, in which case nothing may be changed.
    """
    if ax & U64 != EINTR:
        return None
    regs = {"ax": call.nr, "orig_ax": NO_SYSCALL, "ip": ip - 2}  # back onto the two bytes of `syscall`
    if call.nr == NR_NANOSLEEP and call.args[1]:
        regs["di"] = call.args[1]
    elif call.nr == NR_CLOCK_NANOSLEEP and call.args[3]:
        regs["dx"] = call.args[3]
    return regs


def restart_and_thaw(calls: Iterable[Call], thaw: Callable[[], None]) -> None:
    """Thaw dumped processes that stay on this node, after rewinding their threads to restart these interrupted calls.

    ``thaw`` is always called, after the registers are set. Threads that have exited are skipped.
    """
    caught: list[tuple[Call, Tracee]] = []
    try:
        for call in calls:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):
                tracee = Tracee(call.tid, suspend_seccomp=False)
                tracee.stop()  # frozen threads enter this stop without being thawed
                caught.append((call, tracee))
        for call, tracee in caught:
            with contextlib.suppress(ProcessLookupError):
                _rewind(call, tracee)
    finally:
        for _, tracee in caught:
            with contextlib.suppress(ProcessLookupError):
                tracee.detach()
        thaw()


def _rewind(call: Call, tracee: Tracee) -> None:
    regs = tracee.getregs()
    changes = again(call, regs.rax, regs.rip)
    if changes is not None:
        for name, value in changes.items():
            setattr(regs, name if name == "orig_ax" else "r" + name, value & U64)
        tracee.setregs(regs)
