"""Opens that may return only at home: of a named pipe, a device, or a directory to lock it (:mod:`mig.homefs.special.home_only`).

The guest is frozen at the end of such a call, and stays so if a move is rolled back. If home gives up, the call fails.
"""

from __future__ import annotations

import contextlib
import errno

from mig import losses
from mig.kernel import procfs
from mig.kernel.ptrace import U64, Tracee

_SYSCALL_SIZE = 2
_WHAT = "its open of a named pipe, a device, or a directory to lock it,"
_RETURNED = f"{_WHAT} has ended before it was at home, so it may not have had the effect that it has there"


class PendingOpens:
    """The threads of a guest that are in such an open. True if there are any."""

    def __init__(self) -> None:
        self._calls: dict[int, procfs.Syscall] = {}
        self._failing: set[int] = set()
        self.is_stalled = False
        """Whether home has frozen the guest, and so will also move or thaw it."""

    def __bool__(self) -> bool:
        return bool(self._calls)

    @property
    def forbid_thaw(self) -> bool:
        """Whether the guest must stay frozen."""
        return self.is_stalled and bool(self)

    def add(self, tid: int, call: procfs.Syscall, *, fails_here: bool = False) -> None:
        """Record that thread ``tid`` waits for home in ``call``. If that ``fails_here``, :meth:`rewind` makes the thread repeat it."""
        self.check()
        self._calls[tid] = call
        self._failing = self._failing | {tid} if fails_here else self._failing - {tid}

    def rewind(self) -> None:
        """Set the frozen threads whose calls fail here back to the start of those calls. Blocking."""
        for tid in self._failing & self._calls.keys():
            try:
                _resume_at(tid, call := self._calls[tid], call.pc - _SYSCALL_SIZE, call.nr)
            except OSError:  # it has another tracer, or was killed
                if self._calls.pop(tid, None) is not None:
                    losses.report(_RETURNED)

    def check(self) -> None:
        """Report a loss for each thread that has left its call. A move thaws a guest that is in a state which CRIU cannot dump."""
        for tid, call in list(self._calls.items()):
            if _has_left(tid, call) and self._calls.pop(tid, None) is not None:
                losses.report(_RETURNED)

    def fail(self) -> None:
        """Make the calls of the frozen guest return EOPNOTSUPP, and report that. A descriptor that one has got stays open. Blocking.

        A call that fails here anyway returns EACCES, of which home warns.
        """
        self.check()
        calls, self._calls = self._calls, {}
        for tid, call in calls.items():
            try:
                _resume_at(tid, call, call.pc, -(errno.EACCES if tid in self._failing else errno.EOPNOTSUPP) & U64)
            except OSError:  # it has another tracer, or was killed
                losses.report(_RETURNED)
            else:
                if tid not in self._failing:
                    losses.report(f"{_WHAT} has failed, because that works only at home")


def _has_left(tid: int, call: procfs.Syscall) -> bool:
    with contextlib.suppress(ProcessLookupError):
        now = procfs.syscall(tid, tid) or call  # it runs, perhaps on its way into the freezer
        return now.sp != call.sp or now.pc not in (call.pc, call.pc - _SYSCALL_SIZE) or now.args not in (call.args, ())  # if rewound
    return True


def _resume_at(tid: int, call: procfs.Syscall, pc: int, rax: int) -> None:
    tracee = Tracee(tid, suspend_seccomp=False)
    tracee.stop()
    try:
        regs = tracee.getregs()
        if regs.rsp != call.sp or regs.rip not in (call.pc, call.pc - _SYSCALL_SIZE):
            raise ProcessLookupError(errno.ESRCH, "it has left the call")
        regs.rip, regs.rax, regs.orig_rax = pc, rax, U64
        tracee.setregs(regs)
    finally:
        tracee.detach()
