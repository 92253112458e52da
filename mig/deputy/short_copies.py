"""Complete a ``sendfile``, ``splice``, ``copy_file_range`` or ``sendmmsg`` that a freeze or a ptrace stop has cut short.

The data of these calls is not one buffer in the process's memory. So the thread itself repeats the call for the rest, under ptrace and
with its signals blocked, and then gets the sum of both counts. :mod:`mig.deputy.short_writes` drives this.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import socket
import stat
import struct
import termios
from collections.abc import Sequence
from typing import NamedTuple

from mig.deputy.transfer_ends import End, StreamSocket, blocking_end, is_blocking
from mig.kernel import libc, procfs
from mig.kernel import ptrace as pt

NR_SENDFILE, NR_SPLICE, NR_SENDMMSG, NR_COPY_FILE_RANGE = 40, 275, 307, 326
_COUNT = {NR_SENDFILE: 3, NR_SPLICE: 4, NR_SENDMMSG: 2, NR_COPY_FILE_RANGE: 4}
"""The index of the count among the arguments of each call."""
CALLS = tuple(_COUNT)
MOST = 0x7FFFF000
"""The most bytes that Linux transfers in one call."""
_MAX_MESSAGES = 1024
_MMSGHDR = struct.Struct("16xQQ24xI4x")  # msg_iov, msg_iovlen, msg_len
_INTERRUPTED = (-errno.EINTR, -512)  # ERESTARTSYS


class Call(NamedTuple):
    """A call that returns only when it has transferred ``size`` bytes or messages, or its source has ended.

    ``end`` is where they go: None for a regular file or a socket that keeps message boundaries.
    """

    nr: int
    size: int
    end: End | None

    @property
    def is_to_file(self) -> bool:
        return self.end is None and self.nr != NR_SENDMMSG

    @property
    def noun(self) -> str:
        return self.end.noun if self.end is not None else "file" if self.is_to_file else "socket"

    @property
    def room(self) -> int:
        """The size up to which the call is sure to complete soon."""
        return 1 if self.nr == NR_SENDMMSG else 64 << 20 if self.end is None else self.end.room

    def __str__(self) -> str:
        return f"one call that sends {self.size} {'messages' if self.nr == NR_SENDMMSG else 'bytes'} to a {self.noun}"


def examine(tid: int, nr: int, args: Sequence[int]) -> Call | None:
    """Return the call with these arguments if a stop can make it return less than it would have, otherwise None."""
    if nr not in _COUNT:
        return None
    size, sink = args[_COUNT[nr]], args[2 if nr in (NR_SPLICE, NR_COPY_FILE_RANGE) else 0] & 0xFFFFFFFF
    try:
        if nr == NR_SENDMMSG:
            blocks = not args[3] & socket.MSG_DONTWAIT and is_blocking(tid, sink)
            return Call(nr, min(size & 0xFFFFFFFF, _MAX_MESSAGES), blocking_end(tid, sink)) if blocks else None
        if stat.S_ISREG(os.stat(f"/proc/{tid}/fd/{sink}").st_mode):
            return Call(nr, min(size, MOST), None)
    except (FileNotFoundError, ProcessLookupError):
        return None
    end = blocking_end(tid, sink)
    return None if end is None or end.noun == "pipe" else Call(nr, min(size, MOST), end)  # these calls only fill a pipe


class Rest:
    """The rest of ``call``, which has returned a short count to ``thread``. The thread is in a ptrace stop at the call's exit."""

    def __init__(self, thread: pt.Tracee, regs: pt.user_regs_struct, call: Call) -> None:
        self.thread, self._regs, self._call = thread, regs, call
        self.is_to_file = call.is_to_file
        self._is_torn = False  # the kernel has sent a part of a message to a stream, which no repeated call can continue
        self.left = self._remaining()
        """Number of bytes or messages still to be transferred. 0 also if the call would have ended here anyway."""
        self._stops: int | None = None  # the system call stops of the repeated call so far; None while the thread is stopped
        self._mask: int | None = None
        self._buffer = contextlib.ExitStack()

    def _last_message_is_short(self) -> bool:
        tid, at = self.thread.tid, self._regs.rsi + (self._regs.rax - 1) * _MMSGHDR.size
        vector, count, sent = _MMSGHDR.unpack(libc.process_vm_readv(tid, at, _MMSGHDR.size))
        return bool(sent < sum(n for (n,) in struct.iter_unpack("8xQ", libc.process_vm_readv(tid, vector, 16 * count))))

    def _remaining(self) -> int:
        self._is_torn = self._call.nr == NR_SENDMMSG and self._call.end is not None and self._last_message_is_short()
        left = max(0, self._call.size - self._regs.rax) + self._is_torn
        if self._call.nr != NR_SPLICE or not left:
            return left
        pipe = libc.pidfd_getfd(procfs.status(self.thread.tid).tgid, self._regs.rdi & 0xFFFFFFFF)
        try:  # splice(2) ends when its pipe is empty
            return min(left, int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), "little"))
        finally:
            os.close(pipe)

    @property
    def can_advance(self) -> bool:
        """Whether something is left that a repeated call can transfer."""
        return bool(self.left) and not self._is_torn

    def advance(self) -> None:
        """Start the call for the rest, or see whether it has returned. It runs only while the thread's cgroup is thawed."""
        try:
            while self.can_advance:
                if self._stops is None:
                    self._start()
                found, status = os.waitpid(self.thread.tid, pt.WALL | os.WNOHANG)
                if not found:
                    return
                if not self._has_returned(status):
                    pt.ptrace(pt.PTRACE_SYSCALL, self.thread.tid, 0, pt.passed_on(status))
        except (ProcessLookupError, ChildProcessError):
            self.left, self._stops = 0, None  # killed

    def _start(self) -> None:
        if self._mask is None:
            self._mask = self.thread.getsigmask()
            self.thread.add_options(pt.PTRACE_O_EXITKILL)  # without us the program would get the count of the rest alone
            self.thread.setsigmask(pt.ALL_SIGNALS)
            if isinstance(self._call.end, StreamSocket):
                self._buffer.enter_context(self._call.end.opened())
        r = self._regs.copy()
        r.rax, r.orig_rax, r.rip = self._call.nr, pt.NO_SYSCALL, r.rip - 2
        setattr(r, pt.ARGUMENTS[_COUNT[self._call.nr]], self.left)  # the kernel has advanced the offsets
        if self._call.nr == NR_SENDMMSG:
            r.rsi += self._regs.rax * _MMSGHDR.size
        self.thread.setregs(r)
        pt.ptrace(pt.PTRACE_SYSCALL, self.thread.tid)
        self._stops = 0

    def _has_returned(self, status: int) -> bool:
        """Take note of a stop of the thread, and return whether it is the exit of the repeated call."""
        if not os.WIFSTOPPED(status):
            raise pt.TraceeDied(self.thread.tid, status)
        assert self._stops is not None
        self._stops += status >> 8 == pt.SYSCALL_STOP
        if self._stops < 2:
            return False
        self._stops, result = None, ctypes.c_long(self.thread.getregs().rax).value
        if result > 0:
            self._regs.rax += result
            self.left = self._remaining()
        elif result not in _INTERRUPTED:
            self.left = 0  # the end of the source, or an error, which the first call would not have returned either
        return True

    def stop(self) -> None:
        """Interrupt the repeated call if it still runs, and give the stopped thread its total count. Idempotent."""
        with self._buffer, contextlib.suppress(ProcessLookupError, ChildProcessError):
            if self._stops is not None:
                pt.ptrace(pt.PTRACE_INTERRUPT, self.thread.tid)
                self._has_returned(self.thread.wait())  # any other stop comes before the call
                self._stops = None
            if self._mask is not None:
                self._regs.orig_rax = pt.NO_SYSCALL
                self.thread.setregs(self._regs)
                self.thread.setsigmask(self._mask)
                self._mask = None

    def __str__(self) -> str:
        tid = self.thread.tid
        return f"{self._call} in process {procfs.inner(tid, tid)} was interrupted and returned {self._regs.rax}"


def ended_early(thread: pt.Tracee) -> Rest | None:
    """Return the rest of the stopped thread's call, if it is one of these and may have been cut short."""
    regs = thread.getregs()
    if not 0 < regs.rax < 1 << 63:
        return None
    call = examine(thread.tid, regs.orig_rax, [getattr(regs, name) for name in pt.ARGUMENTS])
    return rest if call is not None and (rest := Rest(thread, regs, call)).left else None
