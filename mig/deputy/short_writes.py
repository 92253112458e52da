"""Complete the writes and reads that a freeze or a ptrace stop cuts short.

A write to a full pipe, socket or terminal blocks until all data is written. The freezer or ptrace wakes the thread, and the kernel
returns the partial count, as after Ctrl-Z and ``fg``. A program that ignores the count loses data. So the rest is written on its behalf
before it sees the result: by enlarging the buffer if possible, and otherwise as fast as the reader allows. A receive with MSG_WAITALL
is completed likewise. A write to a pipe that cannot grow is undone and restarted (:mod:`.pipe_undo`). A short read of /dev/zero or of
random bytes is repeated, as is ``sigtimedwait`` (:mod:`.restart_syscalls`). :mod:`.short_copies` has the other calls.

Transfers that stay short are reported to :mod:`mig.losses`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import time
from collections.abc import Callable, Container, Coroutine, Iterable, Sequence
from typing import Any, NamedTuple

from mig import losses
from mig.deputy import pipe_undo, short_copies
from mig.deputy.restart_syscalls import ERESTARTSYS, NR_SIGTIMEDWAIT, Call, calls, restart_sigtimedwait
from mig.deputy.short_copies import MOST, Rest
from mig.deputy.transfer_ends import MAX_PIPE_SIZE, End, StreamSocket, blocking_end
from mig.errors import CannotMove, MoveFailed
from mig.kernel import procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.libc import process_vm_readv, process_vm_writev
from mig.kernel.ptrace import NO_SYSCALL, PTRACE_O_EXITKILL, Tracee, reaped, user_regs_struct
from mig.os_errors import shortage
from mig.timeouts import WRITTEN

NR_READ, NR_WRITE, NR_WRITEV, NR_SENDTO, NR_RECVFROM, NR_SENDMSG, NR_RECVMSG, NR_GETRANDOM = 0, 1, 20, 44, 45, 46, 47, 318
CALLS = (NR_WRITE, NR_WRITEV, NR_SENDTO, NR_SENDMSG)
PIECE = 1 << 16
POLL = 0.002
_FLAGS = {NR_SENDTO: 3, NR_RECVFROM: 3, NR_SENDMSG: 2, NR_RECVMSG: 2}
"""The index of the flags among the arguments of each socket call."""
_GENERATORS = ("/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")
COPY_S = 120.0
"""Seconds for the rest of a copy to a regular file, which is at most 2 GiB and waits for no reader."""
_completing: set[asyncio.Task[None]] = set()
_BLOCKING_S, _SERVING_S = 0.005, 3.0
"""The seconds between which a wait for the freezer lets the event loop run."""


class CutShort(MoveFailed):
    """A blocked call could not be completed in time, and returns a short count to its program."""


class _Request(NamedTuple):
    """A blocking call that transfers all of its buffers, ``parts``, which are pairs of address and length."""

    end: End
    parts: list[tuple[int, int]]
    receives: bool
    has_control: bool = False
    """Whether it is a receive with a buffer for ancillary data."""

    @property
    def room(self) -> int:
        return self.end.room

    @property
    def noun(self) -> str:
        return self.end.noun

    def __str__(self) -> str:
        return f"one write of {self.size} bytes to a {self.noun}"

    @property
    def size(self) -> int:
        return sum(n for _, n in self.parts)


def _transfers_all(nr: int, args: Sequence[int]) -> bool:
    """Return whether this call, on a blocking descriptor, returns only when all its bytes are transferred."""
    flags = args[_FLAGS[nr]] if nr in _FLAGS else 0
    if flags & (socket.MSG_DONTWAIT | socket.MSG_OOB | socket.MSG_PEEK | socket.MSG_TRUNC):
        return False
    return nr in CALLS or bool(flags & socket.MSG_WAITALL)


def _request(tid: int, nr: int, args: Sequence[int]) -> _Request | None:
    if not _transfers_all(nr, args) or (end := blocking_end(tid, args[0] & 0xFFFFFFFF)) is None:
        return None
    parts, control = [(args[1], args[2])], 0
    try:
        if nr in (NR_SENDMSG, NR_RECVMSG):
            *vector, control, used = struct.unpack("16xQQQQ", process_vm_readv(tid, args[1], 48))
            if nr == NR_RECVMSG and used and isinstance(end, StreamSocket) and end.is_unix:
                return None  # ancillary data has ended the call; an interrupted one returns none
            parts = _vector(tid, *vector)
        elif nr == NR_WRITEV:
            parts = _vector(tid, args[1], args[2])
    except OSError:
        return None  # the thread has exited
    return _Request(end, parts, nr not in CALLS, bool(control))


def _vector(tid: int, address: int, n: int) -> list[tuple[int, int]]:
    return [(base, size) for base, size in struct.iter_unpack("QQ", process_vm_readv(tid, address, 16 * min(n, 1024)))]


def _generates(tid: int, nr: int, args: Sequence[int]) -> int:
    """Return the number of zeros or random bytes that this call reads, or 0 if it is another call."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        if nr == NR_READ and os.readlink(f"/proc/{tid}/fd/{args[0] & 0xFFFFFFFF}") in _GENERATORS:
            return args[2]
    return args[1] if nr == NR_GETRANDOM else 0


class Transfer:
    """A short write or receive by ``thread``, which is in a ptrace stop at the call's exit."""

    is_to_file = False

    def __init__(self, thread: Tracee, regs: user_regs_struct, request: _Request) -> None:
        self.thread, self._regs, self._request = thread, regs, request
        self.left = request.size - regs.rax
        """Number of bytes still to be transferred. 0 also if the call would have ended here anyway."""

    def advance(self) -> None:
        """Transfer as much as is possible now."""
        if self.left:
            try:
                with self._request.end.opened() as fd:
                    while self.left:
                        n = self._step(fd)
                        self.left = self.left - n if n else 0
                        self._regs.rax += n
                        self.thread.setregs(self._regs)  # update at once, so that the count is right even if we are killed
            except BlockingIOError:
                pass
            except OSError as e:
                if not shortage(e):
                    self.left = 0  # the peer is gone, the thread was killed, or its memory ends: its next call will tell

    def _step(self, fd: int) -> int:
        end, at, tid = self._request.end, self._regs.rax, self.thread.tid
        for address, n in self._request.parts:
            if at < n:
                size = min(n - at, PIECE)
                if not (self._request.receives and isinstance(end, StreamSocket)):
                    return end.write(fd, process_vm_readv(tid, address + at, size))
                process_vm_writev(tid, address + at, data := end.read(fd, size, keeps_control=self._request.has_control))
                return len(data)
            at -= n
        raise AssertionError("nothing is left")

    def restart(self, writers: pipe_undo.Writers, on_loss: Callable[[str], None]) -> None:
        """Undo an incomplete write to a pipe and make the thread repeat it, if none of it has been read."""
        tid, fd, count = self.thread.tid, self._regs.rdi & 0xFFFFFFFF, self._regs.rax
        if not self.left or self._request.noun != "pipe" or count > MAX_PIPE_SIZE:
            return
        with contextlib.suppress(OSError):  # the write is completed or reported instead
            if not writers.are_idle(procfs.descriptor(tid, fd)):
                return
            written = b""
            for address, n in self._request.parts:
                written += process_vm_readv(tid, address, size) if (size := min(n, count - len(written))) else b""
            self.thread.add_options(PTRACE_O_EXITKILL)  # it must not run on if we die with the pipe's data
            try:
                is_undone, is_intact = pipe_undo.take_back(tid, fd, written)
                if not is_intact:
                    on_loss(f"data in a pipe of process {procfs.inner(tid, tid)} was lost or reordered when a blocked write was undone")
                if is_undone:
                    self.left, self._regs.rax = 0, ERESTARTSYS
                    self.thread.setregs(self._regs)
            finally:
                self.thread.remove_options(PTRACE_O_EXITKILL)

    def stop(self) -> None:
        """Do nothing: unlike that of a :class:`Rest`, this thread is always stopped and has its count."""

    def __str__(self) -> str:
        request, tid = self._request, self.thread.tid
        what = f"{'a receive from' if request.receives else 'a write to'} a {request.noun} in process {procfs.inner(tid, tid)}"
        return f"{what} was interrupted and returned {self._regs.rax} of {request.size} bytes"


def ended_early(thread: Tracee) -> Transfer | None:
    """Return the stopped thread's call if it was cut short and must be completed. A call that can simply be repeated is rewound."""
    regs = thread.getregs()
    if not 0 < regs.rax < 1 << 63:
        return None
    args = regs.rdi, regs.rsi, regs.rdx, regs.r10
    if regs.rax < min(_generates(thread.tid, regs.orig_rax, args), MOST):
        regs.rax, regs.orig_rax, regs.rip = regs.orig_rax, NO_SYSCALL, regs.rip - 2
        thread.setregs(regs)
        return None
    request = _request(thread.tid, regs.orig_rax, args)
    return Transfer(thread, regs, request) if request is not None and regs.rax < min(request.size, MOST) else None


async def wait_for_large(pids: Iterable[int], timeout: float | None = None, *, only_pipes: bool = False) -> None:
    """Wait, without stopping anything, until all writes have returned for which no buffer could be made large enough.

    Raises :class:`CannotMove` if one is still blocked after ``timeout`` seconds, because a freeze would cut it short.
    """
    deadline = time.monotonic() + (timeout or WRITTEN())
    requests = {c: _sending(c) for c in calls((p, t) for p in pids for t in _threads(p))}
    large = {c: (r, _completed(c)) for c, r in requests.items() if r and r.size > r.room and (r.noun == "pipe" or not only_pipes)}
    while large := {c: (r, n) for c, (r, n) in large.items() if n >= 0 and _completed(c) == n}:
        if time.monotonic() > deadline:
            c, (r, _) = next(iter(large.items()))
            raise CannotMove(
                f"process {procfs.inner(c.pid, c.pid)} is blocked in {r}, which a move would cut short",
                hint="it runs on; try again when that call has returned",
            )
        await asyncio.sleep(10 * POLL)


def _sending(c: Call) -> _Request | short_copies.Call | None:
    if c.nr in CALLS:
        return _request(c.tid, c.nr, c.args)
    return None if c.nr == short_copies.NR_SPLICE else short_copies.examine(c.tid, c.nr, c.args)  # a splice sends at most one pipe


def _threads(pid: int) -> list[int]:
    try:
        return list(procfs.threads(pid))
    except ProcessLookupError:
        return []


def _completed(c: Call) -> int:
    """Return the number of writes that this thread has completed, or -1 if it has exited or the kernel does not count them.

    Sends are not counted, so for them it is 0 while the thread is blocked in that call.
    """
    if c.nr in (*_FLAGS, short_copies.NR_SENDMMSG):
        return 0 if calls([(c.pid, c.tid)]) == [c] else -1
    try:
        return int(procfs.read(f"/proc/{c.pid}/task/{c.tid}/io").partition(b"syscw:")[2].split()[0])
    except (FileNotFoundError, ProcessLookupError):
        return -1


class _Held:
    """The threads that stay in a ptrace stop until their short transfers are complete, for at most ``timeout`` seconds each."""

    def __init__(self, timeout: float | None) -> None:
        self._timeout = timeout or WRITTEN()
        self._transfers: dict[int, tuple[Transfer | Rest, float]] = {}
        self._losses: list[str] = []
        self.killed: list[int] = []
        """The threads that were killed meanwhile, and have to be reaped by their tracer."""

    def __bool__(self) -> bool:
        return bool(self._transfers)

    def __contains__(self, tid: object) -> bool:
        return tid in self._transfers

    def add(self, thread: Tracee) -> None:
        """Hold a stopped thread if its call was cut short."""
        with contextlib.suppress(ProcessLookupError):  # not in a stop yet, or killed
            restart_sigtimedwait(thread)
            if transfer := ended_early(thread) or short_copies.ended_early(thread):
                self._transfers[thread.tid] = transfer, time.monotonic() + (COPY_S if transfer.is_to_file else self._timeout)

    def restart_writes(self, stopped: Container[int]) -> None:
        """Restart the writes to pipes that have no room for their rest. None of the threads in ``stopped`` can run."""
        writers, writes = pipe_undo.Writers(stopped), [t for t, _ in self._transfers.values() if isinstance(t, Transfer)]
        for write in writes:
            write.advance()
        while writes := [write for write in writes if write.left]:
            for write in writes:
                write.restart(writers, self._losses.append)
            if all(write.left for write in writes):  # else an earlier write to the same pipe may be at its end now
                return

    def seize(self, waiting: Iterable[Call]) -> bool:
        """Examine the frozen threads whose calls may have been cut short, and return whether there were any."""
        suspects = [c.tid for c in waiting if c.tid not in self._transfers and _is_suspect(c)]
        for tid in suspects:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):  # killed
                (thread := Tracee(tid, suspend_seccomp=False)).stop()
                try:
                    self.add(thread)
                finally:
                    if tid not in self:
                        _detach(thread)
        return bool(suspects)

    def advance(self) -> bool:
        """Continue each transfer, and return whether any has both data and time left."""
        for transfer, deadline in self._transfers.values():
            transfer.advance() if time.monotonic() < deadline else transfer.stop()
        return any(t.left and time.monotonic() < deadline for t, deadline in self._transfers.values())

    def release(self) -> list[str]:
        """Detach from all threads, and return a message for each transfer that stays short."""
        short, self._losses = self._losses, []
        while self._transfers:
            tid, (transfer, _) = self._transfers.popitem()
            transfer.stop()
            if not _detach(transfer.thread):
                self.killed.append(tid)
            elif transfer.left:
                short.append(f"{transfer}, because the other end stalled; a program that ignores this count has lost data")
        return short


def _is_suspect(c: Call) -> bool:
    return c.nr in (*short_copies.CALLS, NR_SIGTIMEDWAIT) or _transfers_all(c.nr, c.args) or bool(_generates(c.tid, c.nr, c.args))


def _detach(thread: Tracee) -> bool:
    try:
        thread.detach()
    except ProcessLookupError:  # not in a stop yet, or killed
        return False
    return True


async def freeze(group: Cgroup, timeout: float | None = None) -> list[Call]:
    """Freeze ``group`` like :meth:`Cgroup.freeze`, but complete short transfers. Return the system calls that its threads are in.

    If a peer has to make room first, the group is thawed meanwhile and only the affected threads stay stopped. Raises :class:`CutShort`
    if that takes more than ``timeout`` seconds; the group is frozen then too. If this is cancelled, the group stays thawed and the
    transfers are completed in the background.
    """
    await wait_for_background()
    held = _Held(timeout)
    try:
        while True:
            await _freeze_serving(group)
            threads = [(p, t) for p in group.procs() for t in procfs.threads(p)]
            has_seized = held.seize(waiting := calls(threads))
            held.restart_writes({tid for _, tid in threads})
            if not held.advance():
                break
            group.thaw()
            while held.advance():
                await asyncio.sleep(POLL)
        has_seized |= bool(held)
        losses.report(*(short := held.release()))
    finally:
        _complete_in_background(held)
    if has_seized:
        group.freeze()  # the detached threads have yet to enter the freezer
    if short:
        raise CutShort(short[0], reasons=short[1:], hint="check the program's output before you rely on it")
    return waiting


async def _freeze_serving(group: Cgroup) -> None:
    """Freeze ``group``, and run the event loop if that takes long: a thread may be in a file request that waits for this process."""
    began = time.monotonic()
    group.begin_to_freeze()
    try:
        while not group.is_frozen() and (waited := time.monotonic() - began) < _SERVING_S:
            time.sleep(POLL) if waited < _BLOCKING_S else await asyncio.sleep(0.001)
    except asyncio.CancelledError:
        with contextlib.suppress(TimeoutError):
            group.freeze()
            thaw(group)
        raise
    group.freeze()


def has_unfinished_copy(group: Cgroup) -> bool:
    """Return whether a thread has not reached the group's freezer yet, and may be in a call of :mod:`.short_copies`.

    Such a call returns a short count even if the group is thawed first, and :func:`thaw` can complete it only once it has returned.
    """
    return any(_may_be_copying(p, t) for p in group.procs() for t in _threads(p)) and group.is_freeze_requested()


def _may_be_copying(pid: int, tid: int) -> bool:
    try:
        if procfs.stat(pid, tid).state not in ("R", "D"):
            return False
        call = procfs.syscall(pid, tid)
    except ProcessLookupError:
        return False
    return call is None or call.nr in short_copies.CALLS  # a running thread does not show its call


def thaw(group: Cgroup) -> None:
    """Thaw a group whose freeze could not wait (:meth:`Cgroup.begin_to_freeze`), and complete its short transfers in the background."""
    held = _Held(None)
    try:
        # A thread in state D still waits for a file, and would block us. One that has a tracer is being completed already.
        threads = [(p, t) for p in group.procs() for t in _threads(p)]
        held.seize(c for c in calls(threads) if _is_suspect(c) and _is_seizable(c))
        held.restart_writes({tid for _, tid in threads} if held and group.is_frozen() else held)
    finally:
        group.thaw()
        _complete_in_background(held)


def _is_seizable(c: Call) -> bool:
    try:
        status = procfs.status(c.pid, c.tid)
    except ProcessLookupError:
        return False
    return status.fields["State"][0] == "S" and not status.tracer


def _complete_in_background(held: _Held) -> None:
    async def complete() -> None:
        try:
            while held.advance():
                await asyncio.sleep(POLL)
        finally:
            losses.report(*held.release())
        while not all([reaped(tid) for tid in held.killed]):
            await asyncio.sleep(POLL)

    if held or held.killed:
        in_background(complete())


def in_background(work: Coroutine[Any, Any, None]) -> None:
    """Start ``work``, which ends when some transfers are complete or reported, as a task that :func:`wait_for_background` awaits."""
    _completing.add(task := asyncio.ensure_future(work))
    task.add_done_callback(_completing.discard)


async def wait_for_background() -> None:
    """Wait for the transfers that are still being completed after :func:`thaw`, or after a cancelled freeze or pre-copy."""
    while _completing:
        await asyncio.wait(_completing)


def detach_all(threads: Iterable[Tracee], timeout: float | None = None) -> list[str]:
    """Detach from these threads, first completing any transfer that was cut short. The other threads are detached at once. Blocking.

    Return a message for each transfer that stays short.
    """
    held, stopped = _Held(timeout), {t.tid: t for t in threads}
    try:
        for t in stopped.values():
            held.add(t)
        held.restart_writes(stopped)
    finally:
        for t in stopped.values():
            if t.tid not in held:
                _detach(t)
    while held.advance():
        time.sleep(POLL)
    return held.release()
