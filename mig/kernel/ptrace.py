"""ptrace with PTRACE_SEIZE: stop a thread without a signal, inject system calls, and restore it exactly as it was.

A call is injected by pointing the thread at a ``syscall`` instruction in its own vDSO, so its memory is not changed. x86-64 only. All
requests for a tracee must come from the thread that seized it; if that thread exits, the kernel resumes the tracee.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
import struct
import time
from collections.abc import Iterator, Sequence

from mig.kernel import procfs
from mig.kernel.libc import _libc as libc
from mig.kernel.libc import oserror, process_vm_readv

PTRACE_CONT = 7
PTRACE_GETREGS = 12
PTRACE_SETREGS = 13
PTRACE_DETACH = 17
PTRACE_SYSCALL = 24
PTRACE_SETOPTIONS = 0x4200
PTRACE_GETEVENTMSG = 0x4201
PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
PTRACE_LISTEN = 0x4208
PTRACE_GETSIGMASK = 0x420A
PTRACE_SETSIGMASK = 0x420B
PTRACE_GET_RSEQ_CONFIGURATION = 0x420F

PTRACE_O_TRACESYSGOOD = 1
PTRACE_O_TRACECLONE = 1 << 3
PTRACE_O_TRACEEXEC = 1 << 4
PTRACE_O_EXITKILL = 1 << 20
PTRACE_O_SUSPEND_SECCOMP = 1 << 21

PTRACE_EVENT_CLONE = 3
PTRACE_EVENT_EXEC = 4
PTRACE_EVENT_STOP = 128

WALL = 0x40000000  # __WALL: wait4 also for threads and for children without an exit signal
U64 = (1 << 64) - 1
ALL_SIGNALS = U64
STOP_SIGNALS = (signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
HARMLESS_SIGNALS = {signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH, signal.SIGCONT, *STOP_SIGNALS}
"""Those that do not end a process by default."""
NO_SYSCALL = U64  # orig_rax -1: the kernel does no restart fix-up for these registers
SYSCALL_STOP = signal.SIGTRAP | 0x80
USER_CS_64 = 0x33

NR = {
    "mmap": 9, "munmap": 11, "rt_sigprocmask": 14, "pause": 34, "getpid": 39, "recvmsg": 47, "socketpair": 53, "clone": 56, "wait4": 61,
    "fcntl": 72, "setsid": 112, "prctl": 157, "set_tid_address": 218, "set_robust_list": 273, "get_robust_list": 274, "execveat": 322,
    "close": 3, "close_range": 436, "userfaultfd": 323, "personality": 135, "mseal": 462, "mlock2": 325, "kcmp": 312,
    "dup3": 292, "flock": 73, "io_uring_setup": 425, "rt_sigtimedwait": 128, "rt_sigqueueinfo": 129, "execve": 59,
    "pkey_mprotect": 329, "pkey_alloc": 330, "pkey_free": 331, "rt_sigaction": 13,
}  # fmt: skip
ARGUMENTS = ("rdi", "rsi", "rdx", "r10", "r8", "r9")

REGISTERS = (
    "r15", "r14", "r13", "r12", "rbp", "rbx", "r11", "r10", "r9", "r8", "rax", "rcx", "rdx", "rsi", "rdi", "orig_rax", "rip", "cs",
    "eflags", "rsp", "ss", "fs_base", "gs_base", "ds", "es", "fs", "gs",
)  # fmt: skip

RSEQ_CS = 8
"""The offset, in struct rseq, of the pointer to the thread's current critical section (struct rseq_cs)."""
RSEQ_CS_FLAG_NO_RESTART_ON_SIGNAL = 1 << 1

libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p]
libc.ptrace.restype = ctypes.c_long


class user_regs_struct(ctypes.Structure):
    """The general registers, in the kernel's order."""

    _fields_ = [(name, ctypes.c_ulong) for name in REGISTERS]
    rax: int
    orig_rax: int
    rip: int
    rsp: int
    cs: int
    rdi: int
    rsi: int
    rdx: int
    r10: int

    def copy(self) -> user_regs_struct:
        """Return a copy of these registers."""
        return user_regs_struct.from_buffer_copy(self)


class rseq_configuration(ctypes.Structure):
    """The result of PTRACE_GET_RSEQ_CONFIGURATION (Linux 5.13)."""

    _fields_ = [
        ("rseq_abi_pointer", ctypes.c_uint64), ("rseq_abi_size", ctypes.c_uint32), ("signature", ctypes.c_uint32),
        ("flags", ctypes.c_uint32), ("pad", ctypes.c_uint32),
    ]  # fmt: skip
    rseq_abi_pointer: int


class TraceeDied(ChildProcessError):
    """A thread exited while it was being traced. ``status`` is its wait status."""

    def __init__(self, tid: int, status: int) -> None:
        super().__init__(errno.ESRCH, f"thread {tid} ended while it was traced (wait status {status:#x})")
        self.status = status


class InjectedError(OSError):
    """An injected call returned an error; the thread is as usable as before."""


def ptrace(request: int, tid: int, addr: int = 0, data: int = 0) -> None:
    """ptrace(2) for requests whose result is only success or failure."""
    if libc.ptrace(request, tid, addr, data) == -1:
        oserror(f"ptrace({request:#x}, {tid})")


class Tracee:
    """One seized thread. After :meth:`stop` it is in a PTRACE_EVENT_STOP, inside the kernel and before any return to user mode."""

    OPTIONS = PTRACE_O_TRACESYSGOOD | PTRACE_O_TRACEEXEC

    def __init__(self, tid: int, options: int = OPTIONS, *, seize: bool = True, suspend_seccomp: bool = True) -> None:
        """Seize ``tid`` without a signal or a stop, invisibly to its parent. ``seize=False`` adopts a PTRACE_O_TRACECLONE child instead.

        ``suspend_seccomp`` disables the thread's filter from its first stop until the detach, so that it does not block injected calls.
        That needs CAP_SYS_ADMIN and no filter on the tracer. The thread's own calls before the stop are still filtered.
        """
        self.tid = tid
        self.saved = user_regs_struct()
        self.mask = 0
        self.insn = 0
        self.is_group_stopped = False
        """Whether a stop signal was in effect at the last :meth:`wait_stop`."""
        self.has_begun_group_stop = False
        """Whether an injected call has delivered a SIGSTOP."""
        self.options = options
        self._suspend = suspend_seccomp
        self._work = user_regs_struct()
        if seize:
            ptrace(PTRACE_SEIZE, tid, 0, options)

    # -- stops ------------------------------------------------------------------------------------------------------------------

    def wait(self) -> int:
        """Block until the thread's next stop and return its wait status. Raises :class:`TraceeDied`."""
        _, status = os.waitpid(self.tid, WALL)
        if not os.WIFSTOPPED(status):
            raise TraceeDied(self.tid, status)
        return status

    def wait_stop(self) -> None:
        """Wait until the thread reaches a PTRACE_EVENT_STOP, delivering any signals that arrive before.

        Any other stop consumes a pending interrupt (``ptrace_stop()`` in the kernel), so the interrupt is repeated.
        """
        while (status := self.wait()) >> 16 != PTRACE_EVENT_STOP:
            ptrace(PTRACE_INTERRUPT, self.tid)
            ptrace(PTRACE_CONT, self.tid, 0, passed_on(status))
        self.is_group_stopped = os.WSTOPSIG(status) != signal.SIGTRAP
        if self._suspend:
            self._suspend = False
            with contextlib.suppress(OSError):  # not allowed, or unknown to this kernel
                ptrace(PTRACE_SETOPTIONS, self.tid, 0, self.options | PTRACE_O_SUSPEND_SECCOMP)
                self.options |= PTRACE_O_SUSPEND_SECCOMP

    def interrupt(self) -> None:
        """Ask the thread to stop as soon as it can. A frozen thread enters the stop without being thawed."""
        if procfs.state(self.tid) not in ("T", "t"):  # a group-stopped one enters its trap by the seizing itself
            ptrace(PTRACE_INTERRUPT, self.tid)

    def stop(self) -> None:
        """Bring the thread to a PTRACE_EVENT_STOP, whether it is running, frozen, or stopped by a signal."""
        self.interrupt()
        self.wait_stop()

    def cont(self, sig: int = 0) -> None:
        """Resume the thread with PTRACE_CONT, delivering ``sig`` unless it is 0."""
        ptrace(PTRACE_CONT, self.tid, 0, sig)

    def detach(self, sig: int = 0) -> None:
        """Detach from the thread. It resumes, or returns to the freezer or its group stop if one applies."""
        ptrace(PTRACE_DETACH, self.tid, 0, sig)

    def add_options(self, options: int) -> None:
        """Add ptrace options to those already set. The thread must be stopped."""
        self.options |= options
        ptrace(PTRACE_SETOPTIONS, self.tid, 0, self.options)

    def remove_options(self, options: int) -> None:
        """Clear ptrace options. The thread must be stopped."""
        self.options &= ~options
        self.add_options(0)

    # -- registers --------------------------------------------------------------------------------------------------------------

    def getregs(self) -> user_regs_struct:
        """Return the thread's general registers."""
        r = user_regs_struct()
        ptrace(PTRACE_GETREGS, self.tid, 0, ctypes.addressof(r))
        return r

    def setregs(self, regs: user_regs_struct) -> None:
        """Set the thread's general registers."""
        ptrace(PTRACE_SETREGS, self.tid, 0, ctypes.addressof(regs))

    def getsigmask(self) -> int:
        """Return the mask (bit ``sig - 1``) of the thread's blocked signals."""
        m = ctypes.c_ulong()
        ptrace(PTRACE_GETSIGMASK, self.tid, 8, ctypes.addressof(m))
        return m.value

    def setsigmask(self, mask: int) -> None:
        """Set the mask of the thread's blocked signals."""
        ptrace(PTRACE_SETSIGMASK, self.tid, 8, ctypes.addressof(ctypes.c_ulong(mask)))

    def geteventmsg(self) -> int:
        """Return the message of the last ptrace event, such as the new thread's ID after PTRACE_EVENT_CLONE."""
        m = ctypes.c_ulong()
        ptrace(PTRACE_GETEVENTMSG, self.tid, 0, ctypes.addressof(m))
        return m.value

    # -- injection --------------------------------------------------------------------------------------------------------------

    def begin(self, insn: int = 0, *, block: bool = True) -> None:
        """Remember registers and signal mask, and block all signals: an unblocked pending one would turn up between the injections.

        ``block=False`` leaves that to :meth:`park`.
        ``insn``: address of a ``syscall`` instruction where the caller knows one.  Raises ``OSError`` (``ENOEXEC``) for 32-bit code.
        """
        self.saved, self.mask = self.getregs(), self.getsigmask()
        if self.saved.cs != USER_CS_64:
            raise OSError(errno.ENOEXEC, f"thread {self.tid} runs 32-bit code")
        self.saved.rip = self._aborted(self.saved.rip)
        self.insn = insn or find_syscall(self.tid)
        if block:
            self.setsigmask(ALL_SIGNALS)

    def _aborted(self, ip: int) -> int:
        """Return the address at which the thread must resume: the abort handler if ``ip`` is in a restartable sequence (rseq(2)), else
        ``ip``.

        The kernel checks for this on the return to user mode, so the first injected call would clear the sequence. The thread would then
        resume in the middle of it unprotected, and two threads could take the same block from an allocator's list.
        """
        try:
            size = ctypes.sizeof(rseq_configuration)
            c = rseq_configuration()
            ptrace(PTRACE_GET_RSEQ_CONFIGURATION, self.tid, size, ctypes.addressof(c))
            if not c.rseq_abi_pointer:
                return ip
            (sequence,) = struct.unpack("=Q", process_vm_readv(self.tid, c.rseq_abi_pointer + RSEQ_CS, 8))
            if not sequence:
                return ip
            _, flags, start, length, abort = struct.unpack("=IIQQQ", process_vm_readv(self.tid, sequence, 32))
        except OSError:
            return ip  # a kernel without rseq; or an address that leads nowhere, which is for the kernel to judge
        return abort if start <= ip < start + length and not flags & RSEQ_CS_FLAG_NO_RESTART_ON_SIGNAL else ip

    def park(self) -> None:
        """Point the thread at ``pause`` with all signals blocked, so that it sleeps forever instead of resuming if the tracer dies."""
        self.setsigmask(ALL_SIGNALS)
        r = self.saved.copy()
        r.rax, r.orig_rax, r.rip = NR["pause"], NO_SYSCALL, self.insn
        self.setregs(r)

    def start_call(self, name: str, *args: int) -> None:
        """Set the registers for a call; the next PTRACE_SYSCALL enters it."""
        r = self._work
        ctypes.pointer(r)[0] = self.saved
        # orig_rax says "not in a system call": else the kernel would fix up rax and rip for a restart when the thread leaves this stop
        r.rax, r.orig_rax, r.rip = NR[name], NO_SYSCALL, self.insn
        for reg, value in zip(ARGUMENTS, args, strict=False):
            setattr(r, reg, value & U64)
        self.setregs(r)

    def syscall(self, name: str, *args: int, event: int = 0, reap: Sequence[int] = ()) -> int:
        """Inject one system call and return its result or, if ``event`` is given, the message of that ptrace event, which must occur.

        At PTRACE_EVENT_EXEC this returns at once. ``reap`` lists traced sibling threads, which an exec kills and waits for until their
        tracer has reaped them. Raises :class:`InjectedError` with the call's errno, or :class:`TraceeDied`.
        """
        self.start_call(name, *args)
        stops = message = sig = 0
        siblings = list(reap)
        while stops < 2:
            ptrace(PTRACE_SYSCALL, self.tid, 0, sig)
            status = self._wait_reaping(siblings) if siblings else self.wait()
            sig = 0
            if status >> 8 == SYSCALL_STOP:
                stops += 1
            elif event and status >> 16 == event:
                message = self.geteventmsg()
                if event == PTRACE_EVENT_EXEC:
                    return message
            else:
                # only SIGSTOP gets past the mask: let it count, the group stop then holds after the detach; an EVENT_STOP passes nothing
                sig = passed_on(status)
                self.has_begun_group_stop |= sig == signal.SIGSTOP
        result = ctypes.c_long(self.getregs().rax).value
        if -4096 < result < 0:
            raise InjectedError(-result, f"{name} in process {self.tid}: {os.strerror(-result)}")
        return message if event else result

    def _wait_reaping(self, siblings: list[int]) -> int:
        while True:
            for tid in siblings[:]:
                if reaped(tid):
                    siblings.remove(tid)
            pid, status = os.waitpid(self.tid, WALL | os.WNOHANG)
            if pid:
                if not os.WIFSTOPPED(status):
                    raise TraceeDied(self.tid, status)
                return status
            time.sleep(0.00005)

    def undo(self) -> None:
        """Restore the registers and signal mask after injected calls, so that an interrupted system call restarts as usual."""
        self.leave_call()
        self.restore()

    def leave_call(self) -> None:
        """Move the thread from the exit of an injected call to a stop at which :meth:`restore` is safe.

        After a syscall-exit stop the kernel skips the restart fix-up, and the thread would see -ERESTARTSYS. So it is brought to a new
        EVENT_STOP, which is in the signal path before that fix-up.
        """
        ptrace(PTRACE_INTERRUPT, self.tid)
        r = self.saved.copy()
        r.rax, r.orig_rax = 0, NO_SYSCALL
        self.setregs(r)
        self.cont()
        self.wait_stop()

    def restore(self) -> None:
        """Put back registers and mask of a thread that made no call since :meth:`begin`."""
        self.setregs(self.saved)
        self.setsigmask(self.mask)


@contextlib.contextmanager
def stopped(tid: int) -> Iterator[Tracee]:
    """Keep the thread in a ptrace stop during the block."""
    thread = Tracee(tid, suspend_seccomp=False)
    thread.stop()
    try:
        yield thread
    finally:
        try:
            thread.detach()
        except ProcessLookupError:  # it was killed, and its parent cannot wait for it before its tracer has
            os.waitpid(tid, WALL)


def reaped(tid: int) -> bool:
    """Reap a traced thread if it has ended; True when it is gone."""
    try:
        pid, status = os.waitpid(tid, WALL | os.WNOHANG)
    except ChildProcessError:
        return True
    return pid != 0 and not os.WIFSTOPPED(status)


def passed_on(status: int) -> int:
    """Return the signal to deliver for this wait status: that of a signal-delivery stop, and 0 for any other stop."""
    sig = os.WSTOPSIG(status)
    return sig if status >> 16 == 0 and sig != SYSCALL_STOP else 0


def find_syscall(pid: int) -> int:
    """Return the address of a ``syscall`` instruction in the process's vDSO, or else in its other code. Raises ``OSError``
    (``ENOEXEC``).
    """
    code = [m for m in procfs.maps(pid) if m.perms[2:4] == "xp" and m.path != "[vsyscall]"]
    fd = os.open(f"/proc/{pid}/mem", os.O_RDONLY | os.O_CLOEXEC)
    try:
        for m in sorted(code, key=lambda m: m.path != "[vdso]"):
            at = os.pread(fd, min(m.size, 4 << 20), m.start).find(b"\x0f\x05")
            if at >= 0:
                return m.start + at
    finally:
        os.close(fd)
    raise OSError(errno.ENOEXEC, f"process {pid} maps no syscall instruction")
