"""Opens that may return only at home: of a named pipe, or of a directory to lock it (:mod:`mig.homefs.special.home_only`).

The guest is frozen at the end of such a call, and stays so if a move is rolled back. If home gives up, the call fails.
"""

from __future__ import annotations

import contextlib
import errno

from mig import losses
from mig.kernel import procfs
from mig.kernel.ptrace import U64, Tracee

_WHAT = "its open of a named pipe, or of a directory to lock it,"
_RETURNED = f"{_WHAT} has ended before it was at home, so the pipe or lock may not have reached processes on other nodes"


class PendingOpens:
    """The threads of a guest that are in such an open. True if there are any."""

    def __init__(self) -> None:
        self._calls: dict[int, procfs.Syscall] = {}
        self.is_stalled = False
        """Whether home has frozen the guest, and so will also move or thaw it."""

    def __bool__(self) -> bool:
        return bool(self._calls)

    @property
    def forbid_thaw(self) -> bool:
        """Whether the guest must stay frozen."""
        return self.is_stalled and bool(self)

    def add(self, tid: int, call: procfs.Syscall) -> None:
        """Record that thread ``tid`` waits for home in ``call``."""
        self.check()
        self._calls[tid] = call

    def check(self) -> None:
        """Report a loss for each thread that has left its call. A move thaws a guest that is in a state which CRIU cannot dump."""
        for tid, call in list(self._calls.items()):
            if _has_left(tid, call) and self._calls.pop(tid, None) is not None:
                losses.report(_RETURNED)

    def fail(self) -> None:
        """Make the calls of the frozen guest return EOPNOTSUPP, and report that. A descriptor that one has got stays open. Blocking."""
        self.check()
        calls, self._calls = self._calls, {}
        for tid, call in calls.items():
            try:
                _set_error(tid, call)
            except OSError:  # it has another tracer, or was killed
                losses.report(_RETURNED)
            else:
                losses.report(f"{_WHAT} has failed, because that works only at home")


def _has_left(tid: int, call: procfs.Syscall) -> bool:
    with contextlib.suppress(ProcessLookupError):
        now = procfs.syscall(tid, tid) or call  # it runs, perhaps on its way into the freezer
        return now.sp != call.sp or now.pc not in (call.pc, call.pc - 2) or now.args not in (call.args, ())  # a dump may rewind it
    return True


def _set_error(tid: int, call: procfs.Syscall) -> None:
    tracee = Tracee(tid, suspend_seccomp=False)
    tracee.stop()
    try:
        regs = tracee.getregs()
        if regs.rsp != call.sp or regs.rip not in (call.pc, call.pc - 2):
            raise ProcessLookupError(errno.ESRCH, "it has left the call")
        regs.rip, regs.rax, regs.orig_rax = call.pc, -errno.EOPNOTSUPP & U64, U64
        tracee.setregs(regs)
    finally:
        tracee.detach()
