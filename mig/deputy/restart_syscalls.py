"""Restart the system calls that a CRIU dump interrupts.

A thread stopped in ``nanosleep``, ``poll`` or a timed ``futex`` wait would resume through ``restart_syscall``, whose state is in the
kernel. CRIU cannot save that state and makes the call return EINTR, both in the image and in the original process. So each thread's call
is recorded before the dump, and the thread is rewound to repeat it afterwards.

This is exact for sleeps that report their remaining time (``rem``), waits without a timeout, and waits for an absolute time. A sleep or
poll with a relative timeout and no ``rem`` restarts its full timeout, so it returns late.

Any freeze or ptrace stop makes ``sigtimedwait`` fail with EINTR. Python 3.11 then returns a signal that nobody has sent, if the timeout has
expired meanwhile. So that call is restarted too, unless another program has a long timeout: it can repeat the call with the remaining time.

CRIU rewinds the other blocked calls itself. A rewound thread is not in its call, so a signal handler that runs first would not interrupt
it, and ``pause`` would wait forever. Therefore such a thread gets the kernel's own restart code back.
"""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import errno
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from mig import losses
from mig.kernel import procfs
from mig.kernel.libc import process_vm_readv
from mig.kernel.ptrace import U64, Tracee, user_regs_struct

NR_CLONE, NR_VFORK, NR_CLONE3 = 56, 58, 435
CLONE_VFORK = 0x4000
NR_POLL, NR_NANOSLEEP, NR_SIGTIMEDWAIT, NR_FUTEX, NR_CLOCK_NANOSLEEP, NR_RESTART = 7, 35, 128, 202, 230, 219
_MAX_SIGTIMEDWAIT_S = 1.0
TIMER_ABSTIME = 1
FUTEX_WAIT, FUTEX_WAIT_BITSET = 0, 9
FUTEX_CMD_MASK = 0x7F  # without FUTEX_PRIVATE_FLAG and FUTEX_CLOCK_REALTIME
EINTR, ERESTARTSYS, ERESTARTNOHAND = -errno.EINTR & U64, -512 & U64, -514 & U64
_NEVER_RESTARTED = {NR_POLL, 23, 34, NR_NANOSLEEP, 69, 70, NR_SIGTIMEDWAIT, NR_CLOCK_NANOSLEEP, 270, 271}
"""The calls that any handler interrupts: also select, pause, msgsnd, msgrcv, pselect6 and ppoll."""
_RESTARTABLE = {0, 1, 2, 16, 19, 20, 40, 42, 43, 44, 45, 46, 47, 61, 72, 73, 247, 257, 275, 288, 299, 307}
"""The calls that a handler without SA_RESTART interrupts: those that read, write, open, connect, accept, lock or wait for a child."""
_SYSCALL = b"\x0f\x05"


@dataclass(frozen=True)
class Call:
    """A thread that is blocked in a system call. ``pid`` and ``tid`` are in our namespace; ``args`` are the registers rdi … r9."""

    pid: int
    tid: int
    nr: int
    args: tuple[int, ...]

    def again(self, ax: int) -> dict[str, int] | None:
        """Return the arguments to change (in CRIU's names: di, dx), so that a repetition of the call takes the remaining time.

        Return None unless the result ``ax`` is CRIU's EINTR, in which case nothing may be changed.
        """
        if ax & U64 != EINTR or not _is_broken_by_criu(self.nr, self.args):
            return None
        if self.nr == NR_NANOSLEEP and self.args[1]:
            return {"di": self.args[1]}
        return {"dx": self.args[3]} if self.nr == NR_CLOCK_NANOSLEEP and self.args[3] else {}


def calls(threads: Iterable[tuple[int, int]]) -> list[Call]:
    """Return the system calls that these (pid, tid) pairs are in. Call this while they are frozen, before the dump."""
    out = []
    for pid, tid in threads:
        with contextlib.suppress(ProcessLookupError):  # ended before the freeze
            if (call := procfs.syscall(pid, tid)) is not None:
                out.append(Call(pid, tid, call.nr, call.args))
    return out


def interrupted(waiting: Iterable[Call]) -> list[Call]:
    """Return the calls that a CRIU dump would make fail with EINTR, or take out of the reach of a signal."""
    named = (dataclasses.replace(c, nr=_resumed(c)) if c.nr == NR_RESTART else c for c in waiting)
    found = (c for c in named if _is_broken_by_criu(c.nr, c.args) or _restart_code(c.nr, c.args[1:4:2]))
    return [c for c in found if c.nr != NR_SIGTIMEDWAIT or _repeats_sigtimedwait(c.tid, c.args[2])]


def _repeats_sigtimedwait(tid: int, timeout: int) -> bool:
    with contextlib.suppress(ProcessLookupError):
        return _seconds(tid, timeout) <= _MAX_SIGTIMEDWAIT_S or procfs.maps_name(tid, b"python3")
    return False


def restart_sigtimedwait(thread: Tracee) -> None:
    """Make a stopped thread repeat the ``sigtimedwait`` that its stop has interrupted, if any. A signal handler still interrupts it."""
    regs = thread.getregs()
    if regs.orig_rax == NR_SIGTIMEDWAIT and regs.rax == EINTR and _repeats_sigtimedwait(thread.tid, regs.rdx):
        regs.rax = ERESTARTNOHAND
        thread.setregs(regs)


def _resumed(c: Call) -> int:
    """Return the number of the call that a thread has resumed by restart_syscall(2) after a stop, or that one's if it is not certain.

    The kernel does not tell it. But the arguments are still in their registers, and rarely fit more than one of the four calls.
    """
    a, b, third, fourth = c.args[:4]
    ms, clock = ctypes.c_int(third).value, ctypes.c_int(a).value
    fits = {
        NR_POLL: b <= 1 << 20 and ms != 0 and third in (ms & U64, ms & 0xFFFFFFFF) and (not b or _read(c.tid, a, 8)),
        NR_NANOSLEEP: _is_timespec(c.tid, a) and (not b or _read(c.tid, b, 16)),
        NR_CLOCK_NANOSLEEP: a in (clock & U64, clock & 0xFFFFFFFF) and clock < 16 and not b & 0xFFFFFFFF and _is_timespec(c.tid, third),
        NR_FUTEX: b < 512 and b & FUTEX_CMD_MASK in (FUTEX_WAIT, FUTEX_WAIT_BITSET) and _read(c.tid, a, 4) and _is_timespec(c.tid, fourth),
    }
    found = [nr for nr, is_possible in fits.items() if is_possible]
    return found[0] if len(found) == 1 else NR_RESTART


def _read(tid: int, address: int, size: int) -> bytes:
    with contextlib.suppress(OSError):
        return process_vm_readv(tid, address, size)
    return b""


def _is_timespec(tid: int, address: int) -> bool:
    seconds, nanoseconds = struct.unpack("=qQ", _read(tid, address, 16) or b"\xff" * 16)
    return bool(seconds >= 0 and nanoseconds < 10**9)


def _restart_code(nr: int, futex: tuple[int, ...]) -> int:
    """Return the code with which the kernel interrupts a blocked call, or 0. ``futex`` has its second and fourth argument."""
    if nr == NR_FUTEX:
        op, timeout = futex[0] & FUTEX_CMD_MASK, futex[1]
        return ERESTARTSYS if op in (FUTEX_WAIT, FUTEX_WAIT_BITSET) and not timeout else ERESTARTNOHAND if op == FUTEX_WAIT_BITSET else 0
    return ERESTARTNOHAND if nr in _NEVER_RESTARTED else ERESTARTSYS if nr in _RESTARTABLE else 0


def is_at_syscall(tid: int, address: int) -> bool:
    """Return whether the thread's program has a ``syscall`` instruction at this address."""
    return _read(tid, address, 2) == _SYSCALL


def _reenter(tid: int, regs: user_regs_struct) -> bool:
    """Change the registers of a rewound thread to those of an interrupted call, and return whether that was possible."""
    if not (code := _restart_code(regs.rax, (regs.rsi, regs.r10))) or not is_at_syscall(tid, regs.rip):
        return False
    regs.orig_rax, regs.rax, regs.rip = regs.rax, code, regs.rip + 2
    return True


def make_interruptible(tids: Iterable[int]) -> None:
    """Put restored threads that are rewound back into their calls. They must be frozen, and CRIU must have detached.

    Does not raise: the guest has been accepted. A living thread that cannot be traced repeats its call after the handler,
    which is reported as a loss.
    """
    for tid in tids:
        try:
            tracee = Tracee(tid, suspend_seccomp=False)
            tracee.stop()
            try:
                if _reenter(tid, regs := tracee.getregs()):
                    tracee.setregs(regs)
            finally:
                tracee.detach()
        except OSError as e:
            if e.errno not in (errno.ESRCH, errno.ECHILD) and procfs.state(tid) not in (None, "Z", "X"):
                losses.report(f"a signal that arrived during its move may not have interrupted a system call ({e})")


def repeated_timeout_s(c: Call) -> float:
    """Return the timeout that one of the :func:`interrupted` calls starts again after each dump, or 0 if it has none."""
    if c.nr == NR_POLL:
        return max(0, ctypes.c_int(c.args[2]).value) / 1000
    if c.nr == NR_SIGTIMEDWAIT:
        return _seconds(c.tid, c.args[2])
    if c.nr not in (NR_NANOSLEEP, NR_CLOCK_NANOSLEEP) or not _is_broken_by_criu(c.nr, c.args):
        return 0.0
    request, remaining = c.args[:2] if c.nr == NR_NANOSLEEP else c.args[2:4]
    return 0.0 if remaining else _seconds(c.tid, request)


def _seconds(tid: int, timespec: int) -> float:
    seconds, nanoseconds = struct.unpack("=qq", _read(tid, timespec, 16) or bytes(16))
    return float(seconds + nanoseconds / 1e9)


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
    if (arguments := call.again(regs.rax)) is not None:
        regs.rax, regs.orig_rax = ERESTARTNOHAND, call.nr
        for name, value in arguments.items():
            setattr(regs, "r" + name, value)
        tracee.setregs(regs)
    elif regs.rax == regs.orig_rax == call.nr and _reenter(call.tid, regs):
        tracee.setregs(regs)
