"""Intercept a guest's accesses to the placeholders of its semaphores, and its futex calls on them.

A placeholder is an empty file, so an access raises SIGBUS. The faulting thread stays in its signal-delivery stop until home has applied
the access, and then resumes behind the instruction. Other threads keep running.

A futex call on a placeholder would fail with EFAULT. It always follows an access, so after each access the thread's system calls are
traced until it makes another kind of call outside a signal handler. The call is redirected to a word on the thread's stack, where the
kernel handles timeouts and signals as usual; a wake-up from home interrupts it.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
import struct
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from mig import losses, timeouts
from mig.deputy import short_copies, short_writes
from mig.kernel import procfs
from mig.kernel import ptrace as pt
from mig.kernel.cgroup import POLL
from mig.kernel.libc import process_vm_readv
from mig.messages.semaphores import SIZE, Access, Futex
from mig.semaphores import instructions

_PAGE = 4096
_GETSIGINFO, _GET_SYSCALL_INFO, _SYSCALL_ENTRY = 0x4202, 0x420E, 1
_EVENT_FORK, _EVENT_VFORK = 1, 2
_OPTIONS = pt.Tracee.OPTIONS | pt.PTRACE_O_EXITKILL | pt.PTRACE_O_TRACECLONE | 1 << _EVENT_FORK | 1 << _EVENT_VFORK
_BUS_ADRERR = 2
_NR_SIGRETURN, _NR_FUTEX = 15, 202
_FUTEX_WAITS, _FUTEX_WAKES, _FUTEX_PRIVATE, _FUTEX_COMMAND = (0, 9), (1, 10), 0x80, 0x7F
_ERESTARTSYS, _ERESTARTNOHAND, _ERESTART_RESTARTBLOCK = -512 & pt.U64, -514 & pt.U64, -516 & pt.U64
_IGNORED_BY_DEFAULT = sum(1 << sig - 1 for sig in (signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH))
_U32 = 0xFFFFFFFF
_CALLS_AFTER_ATTACH = 32
"""System calls that are traced after attaching, because the thread may be in a signal handler that has interrupted a semaphore call."""


class Listener(Protocol):
    """The receiver of what the guest's threads do to their semaphores."""

    def on_access(self) -> None:
        """A thread waits for :meth:`Tracer.begin_access`."""

    def on_wait(self, futex: Futex) -> None:
        """A thread sleeps until :meth:`Tracer.wake`, if the word at home has this value."""

    def on_wake(self, futex: Futex) -> None:
        """A thread wakes up to this many waiters."""

    def on_unsupported(self, what: str) -> None:
        """A thread stays stopped until the next detach, because its access cannot be emulated."""


@dataclass
class _Thread:
    tracee: pt.Tracee
    calls: int = _CALLS_AFTER_ATTACH
    """The number of other system calls after which tracing them ends."""
    handlers: int = 0
    """The depth of the signal handlers that it has entered while its calls were traced."""
    held: int | None = None
    """The signal to deliver when it leaves the stop in which it is kept; None if it is not kept in one."""
    redirected: tuple[int, int, int] | None = None
    """The original first three arguments of its futex call."""
    waits_on: tuple[int, int] | None = None
    is_woken: bool = False
    copy: short_copies.Rest | None = None
    """The rest of a call that it repeats after an ignored signal. That object waits for the thread's stops meanwhile."""


class Tracer:
    """The tracer of all guest threads. ``placeholders`` has the semaphores' numbers by the target of their ``map_files`` link.

    It runs in the keeper's main thread, on SIGCHLD. The guest is killed if the keeper dies. No thread runs before :meth:`release`.
    """

    def __init__(self, placeholders: Mapping[str, int], listener: Listener, on_error: Callable[[Exception], None]) -> None:
        self._placeholders, self._listener, self._on_error = placeholders, listener, on_error
        self._threads: dict[int, _Thread] = {}
        self._queue: dict[int, tuple[instructions.Instruction, Access]] = {}
        self._in_flight = 0  # the thread whose access home may have applied
        self._is_released = self._is_detaching = False
        asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, self._poll)

    # -- attaching -------------------------------------------------------------------------------------------------------------

    def attach(self, pids: Iterable[int]) -> None:
        """Trace all threads of these frozen processes, except those that the keeper holds for another purpose. Raises ``OSError``."""
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                for tid in procfs.threads(pid):
                    if tid not in self._threads:
                        self._seize(tid)

    def _seize(self, tid: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            try:
                self._threads[tid] = _Thread(pt.Tracee(tid, _OPTIONS))
            except PermissionError:
                if procfs.status(tid).tracer != os.getpid() and procfs.state(tid) not in (None, "Z", "X"):
                    raise
            else:
                pt.ptrace(pt.PTRACE_INTERRUPT, tid)

    def adopt(self, tracee: pt.Tracee) -> None:
        """Take over a thread that the keeper has seized and stopped, before :meth:`release`."""
        tracee.options = 0
        tracee.add_options(_OPTIONS)
        self._threads[tracee.tid] = _Thread(tracee, held=0)

    def release(self) -> None:
        """Let the threads run. Idempotent."""
        if not self._is_released:
            self._is_released = True
            for tid, t in self._threads.items():
                if t.held is not None and tid not in self._queue:
                    with contextlib.suppress(ProcessLookupError):
                        self._resume(t, t.held)

    def detach(self) -> None:
        """Detach from the frozen guest, whose threads repeat the accesses that have not begun. Blocking.

        Two kinds of thread stay attached: one whose access is in flight, and one that cannot stop, such as the parent of a vfork.
        """
        deadline, self._is_detaching = time.monotonic() + timeouts.STOPPED(), True
        try:
            self._queue.clear()
            for tid, t in list(self._threads.items()):
                with contextlib.suppress(ProcessLookupError):
                    if t.copy is not None:
                        self._end_copy(t, t.copy)
                    elif t.held is None:
                        pt.ptrace(pt.PTRACE_INTERRUPT, tid)
                    elif tid != self._in_flight:
                        self._resume(t, t.held)
            self._poll()
            while time.monotonic() < deadline and any(procfs.state(tid) != "D" for tid in self._threads if tid != self._in_flight):
                time.sleep(POLL)
                self._poll()
        finally:
            self._is_detaching = False

    def close(self) -> None:
        """Kill and reap the threads that are still traced, because their cell cannot exit before. Blocking."""
        asyncio.get_running_loop().remove_signal_handler(signal.SIGCHLD)
        deadline = time.monotonic() + timeouts.CELL_REAPED()
        for tid in self._threads:
            with contextlib.suppress(ProcessLookupError):
                os.kill(tid, signal.SIGKILL)  # the ID of a traced thread is not reused
        while self._threads and time.monotonic() < deadline:
            time.sleep(POLL)
            self._threads = {tid: t for tid, t in self._threads.items() if not pt.reaped(tid)}

    # -- requests --------------------------------------------------------------------------------------------------------------

    @property
    def has_access(self) -> bool:
        """Whether a thread waits for :meth:`begin_access`."""
        return bool(self._queue)

    def begin_access(self) -> tuple[Access, Callable[[int | None], None]]:
        """Return the oldest waiting access, and a function that resumes its thread.

        Its argument is the word's previous value, or None to have the thread take its signals and repeat the instruction.
        """
        tid = self._in_flight = next(iter(self._queue))
        (instruction, access), t = self._queue.pop(tid), self._threads[tid]

        def complete(old: int | None) -> None:
            self._in_flight = 0
            with contextlib.suppress(ProcessLookupError):  # killed meanwhile
                if old is not None:
                    regs = t.tracee.getregs()
                    for name, value in instruction.complete(_by_name(regs), old).items():
                        setattr(regs, name, value)
                    t.tracee.setregs(regs)
                self._resume(t)

        return access, complete

    def wake(self, futex: Futex) -> None:
        """End the futex calls that wait on this word."""
        for tid, t in self._threads.items():
            if t.waits_on == (futex.semaphore, futex.offset) and not t.is_woken:
                t.is_woken = True
                with contextlib.suppress(ProcessLookupError):
                    pt.ptrace(pt.PTRACE_INTERRUPT, tid)

    # -- stops -----------------------------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        """Handle the stops and exits that are pending. A later one raises SIGCHLD again."""
        todo = list(self._threads)
        while todo:
            tid, known = todo.pop(), len(self._threads)
            try:
                self._check(tid)
            except ProcessLookupError:
                pass  # killed in its stop; its exit is reported next
            except Exception as e:  # otherwise the thread would stay stopped forever
                self._on_error(e)
                return
            if len(self._threads) != known:  # a new thread may have stopped already, and a leader is reported after its last thread
                todo = list(self._threads)

    def _check(self, tid: int) -> None:
        if self._threads[tid].copy is not None:
            return
        try:
            found, status = os.waitpid(tid, pt.WALL | os.WNOHANG)
        except ChildProcessError:  # it has called exec, and has its leader's ID now
            found, status = tid, 0
        if not found:
            return
        if not os.WIFSTOPPED(status):
            del self._threads[tid]
            self._queue.pop(tid, None)
            return
        t, event, sig = self._threads[tid], status >> 16, os.WSTOPSIG(status)
        if event == pt.PTRACE_EVENT_EXEC:  # the new program has no placeholders
            self._queue.pop(tid, None)
            self._threads.pop(tid).tracee.detach()
        elif event == pt.PTRACE_EVENT_STOP and sig != signal.SIGTRAP and not self._is_detaching:
            pt.ptrace(pt.PTRACE_LISTEN, tid)  # a group stop
        elif event:
            if event != pt.PTRACE_EVENT_STOP:
                child = t.tracee.geteventmsg()
                self._threads[child] = _Thread(pt.Tracee(child, _OPTIONS, seize=False), calls=0)
            self._resume(t)
        elif sig == pt.SYSCALL_STOP:
            self._on_syscall(t)
            self._resume(t)
        elif sig != signal.SIGBUS or not self._on_fault(t):
            self._on_signal(t, sig)

    def _on_signal(self, t: _Thread, sig: int) -> None:
        status = procfs.status(t.tracee.tid)
        if t.calls and status.sig_caught >> (sig - 1) & 1:
            t.handlers += 1
        # Without a tracer the kernel would have discarded an ignored signal, instead of waking the thread for it.
        is_spurious = _ignored(status) >> (sig - 1) & 1 and not self._is_detaching
        if is_spurious and (write := short_writes.ended_early(t.tracee)) is not None:
            t.held = 0
            self._finish_write(t, write)
        elif is_spurious and (copy := short_copies.ended_early(t.tracee)) is not None:
            t.copy = copy
            self._finish_copy(t, copy, status.sig_blocked)
        else:
            self._resume(t, sig)

    def _finish_write(self, t: _Thread, write: short_writes.Transfer) -> None:
        """Complete a write that was cut short, unless another signal would do that too. After a detach, the freeze completes it."""
        if self._threads.get(t.tracee.tid) is t:
            with contextlib.suppress(ProcessLookupError):
                write.advance()
                status = procfs.status(t.tracee.tid)
                if write.left and not _pending(status) & ~status.sig_blocked:
                    asyncio.get_running_loop().call_later(short_writes.POLL, self._finish_write, t, write)
                else:
                    self._resume(t)

    def _finish_copy(self, t: _Thread, copy: short_copies.Rest, blocked: int) -> None:
        """Complete a ``sendfile`` or a similar call like :meth:`_finish_write`. ``blocked`` is the thread's own signal mask."""
        if t.copy is not copy or self._threads.get(t.tracee.tid) is not t:
            return
        try:
            with contextlib.suppress(ProcessLookupError):
                copy.advance()
                is_signalled = bool(_pending(procfs.status(t.tracee.tid)) & ~blocked)
                if copy.can_advance and not is_signalled:
                    asyncio.get_running_loop().call_later(short_writes.POLL, self._finish_copy, t, copy, blocked)
                    return
                self._end_copy(t, copy, is_signalled=is_signalled)
        except Exception as e:  # otherwise the thread would stay stopped forever
            self._on_error(e)
        t.copy = None
        asyncio.get_running_loop().call_soon(self._poll)  # for an exit whose SIGCHLD came meanwhile

    def _end_copy(self, t: _Thread, copy: short_copies.Rest, *, is_signalled: bool = False) -> None:
        """Resume the thread with its total count, and report a short count that no signal accounts for."""
        t.copy = None
        copy.stop()
        if copy.left and not is_signalled:
            losses.report(f"{copy}, because of a signal that it ignores; a program that ignores this count has lost data")
        self._resume(t)

    def _resume(self, t: _Thread, sig: int = 0) -> None:
        t.held = None
        if t.redirected is not None:  # its registers are restored at the call's exit, which the freezer does not delay
            pt.ptrace(pt.PTRACE_SYSCALL, t.tracee.tid)
        elif self._is_detaching:
            t.tracee.detach(sig)
            del self._threads[t.tracee.tid]
        elif self._is_released:
            pt.ptrace(pt.PTRACE_SYSCALL if t.calls else pt.PTRACE_CONT, t.tracee.tid, 0, sig)
        else:
            t.held = sig

    def _locate(self, tid: int, address: int) -> tuple[int, int] | None:
        """Return the number of the semaphore at this address and the offset in it, or None if there is no placeholder."""
        page = address & -_PAGE
        try:
            number = self._placeholders.get(os.readlink(f"/proc/{tid}/map_files/{page:x}-{page + _PAGE:x}"))
        except FileNotFoundError:
            return None
        return None if number is None else (number, address - page)

    def _on_fault(self, t: _Thread) -> bool:
        """Queue the access that has raised SIGBUS. Return False if the signal has another cause."""
        tid, info = t.tracee.tid, ctypes.create_string_buffer(128)
        pt.ptrace(_GETSIGINFO, tid, 0, ctypes.addressof(info))
        code, address = struct.unpack_from("<8xi4xQ", info)
        if code != _BUS_ADRERR or (place := self._locate(tid, address)) is None:
            return False
        if self._is_detaching:
            self._resume(t)
            return True
        t.held, t.calls = 0, max(t.calls, 1)
        regs, (number, offset) = t.tracee.getregs(), place
        text = _code(tid, regs.rip)
        instruction = instructions.decode(text)
        if instruction is None or offset % instruction.size or offset >= SIZE:
            self._listener.on_unsupported(f"instruction {text[:8].hex(' ')} at offset {offset}")
            return True
        kind, operand, expected = instruction.operation(_by_name(regs))
        access = Access(semaphore=number, offset=offset, size=instruction.size, kind=kind, operand=operand, expected=expected)
        self._queue[tid] = instruction, access
        self._listener.on_access()
        return True

    def _on_syscall(self, t: _Thread) -> None:
        if t.redirected is not None:
            self._end_futex(t, t.redirected)
            return
        tid, stage = t.tracee.tid, ctypes.c_uint8()
        pt.ptrace(_GET_SYSCALL_INFO, tid, 1, ctypes.addressof(stage))
        if stage.value != _SYSCALL_ENTRY:
            return
        regs = t.tracee.getregs()
        if regs.orig_rax == _NR_FUTEX and regs.rdi % _PAGE < SIZE and (place := self._locate(tid, regs.rdi)) is not None:
            self._begin_futex(t, regs, place)
        elif regs.orig_rax == _NR_SIGRETURN:
            t.handlers = max(0, t.handlers - 1)
        elif not t.handlers:
            t.calls = max(0, t.calls - 1)

    def _begin_futex(self, t: _Thread, regs: pt.user_regs_struct, place: tuple[int, int]) -> None:
        command, futex = regs.rsi & _FUTEX_COMMAND, Futex(semaphore=place[0], offset=place[1], value=regs.rdx & _U32)
        if command not in (*_FUTEX_WAITS, *_FUTEX_WAKES) or futex.offset % 4:
            return  # it fails with EFAULT or EINVAL
        arguments = regs.rdi, regs.rsi, regs.rdx
        regs.rdi, regs.rsi = regs.rsp & -4, regs.rsi | _FUTEX_PRIVATE
        if command in _FUTEX_WAITS:
            regs.rdx = int.from_bytes(process_vm_readv(t.tracee.tid, regs.rdi, 4), "little")
        t.tracee.setregs(regs)
        t.redirected = arguments
        if command in _FUTEX_WAITS:
            t.waits_on = place
            self._listener.on_wait(futex)
        else:
            self._listener.on_wake(futex)

    def _end_futex(self, t: _Thread, arguments: tuple[int, int, int]) -> None:
        regs = t.tracee.getregs()
        regs.rdi, regs.rsi, regs.rdx = arguments
        if t.is_woken and regs.rax in (_ERESTARTSYS, _ERESTART_RESTARTBLOCK):
            regs.rax = 0
        elif regs.rax == _ERESTART_RESTARTBLOCK:  # the kernel's restart block has the redirected address
            regs.rax = _ERESTARTNOHAND
        t.tracee.setregs(regs)
        t.redirected, t.waits_on, t.is_woken = None, None, False


def _ignored(status: procfs.Status) -> int:
    """Return the mask of the signals that a process ignores."""
    return status.sig_ignored | _IGNORED_BY_DEFAULT & ~status.sig_caught


def _pending(status: procfs.Status) -> int:
    """Return the mask of a thread's pending signals that its process does not ignore."""
    return (status.sig_pending | status.shd_pending) & ~_ignored(status)


def _by_name(regs: pt.user_regs_struct) -> dict[str, int]:
    return dict(zip(pt.REGISTERS, memoryview(bytes(regs)).cast("Q"), strict=True))


def _code(tid: int, address: int) -> bytes:
    """Return the bytes of the instruction at ``address``, and possibly some more."""
    try:
        return process_vm_readv(tid, address, instructions.MAX_LENGTH)
    except OSError:  # its mapping ends before
        return process_vm_readv(tid, address, min(instructions.MAX_LENGTH, _PAGE - address % _PAGE))
