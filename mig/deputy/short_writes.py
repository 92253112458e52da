"""Complete the writes and reads that a freeze or a ptrace stop cuts short.

A write to a full pipe, socket or terminal blocks until all data is written. The freezer or ptrace wakes the thread, and the kernel
returns the partial count, as after Ctrl-Z and ``fg``. A program that ignores the count loses data. So the rest is written on its behalf
before it sees the result: by enlarging the buffer if possible, and otherwise as fast as the reader allows. A receive with MSG_WAITALL
is completed likewise, and a short read of /dev/zero or of random bytes is repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from mig.deputy.restart_syscalls import Call, calls
from mig.deputy.transfer_ends import End, StreamSocket, blocking_end
from mig.errors import CannotMove, MoveFailed
from mig.kernel import procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.libc import process_vm_readv, process_vm_writev
from mig.kernel.ptrace import NO_SYSCALL, Tracee, user_regs_struct
from mig.os_errors import shortage
from mig.timeouts import WRITTEN

NR_READ, NR_WRITE, NR_WRITEV, NR_SENDTO, NR_RECVFROM, NR_SENDMSG, NR_RECVMSG, NR_GETRANDOM = 0, 1, 20, 44, 45, 46, 47, 318
CALLS = (NR_WRITE, NR_WRITEV, NR_SENDTO, NR_SENDMSG)
PIECE = 1 << 16
POLL = 0.002
_FLAGS = {NR_SENDTO: 3, NR_RECVFROM: 3, NR_SENDMSG: 2, NR_RECVMSG: 2}
"""The index of the flags among the arguments of each socket call."""
_MOST = 0x7FFFF000
"""The most bytes that Linux transfers in one call."""
_GENERATORS = ("/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")


class CutShort(MoveFailed):
    """A blocked call could not be completed in time, and returns a short count to its program."""


class _Request(NamedTuple):
    """A blocking call that transfers all of its buffers, ``parts``, which are pairs of address and length."""

    end: End
    parts: list[tuple[int, int]]
    receives: bool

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
    parts = [(args[1], args[2])]
    try:
        if nr in (NR_SENDMSG, NR_RECVMSG):
            *vector, control = struct.unpack("16xQQQ", process_vm_readv(tid, args[1], 40))
            if nr == NR_RECVMSG and control:
                return None  # ancillary data ends the call early in any case
            parts = _vector(tid, *vector)
        elif nr == NR_WRITEV:
            parts = _vector(tid, args[1], args[2])
    except OSError:
        return None  # the thread has exited
    return _Request(end, parts, nr not in CALLS)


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
                process_vm_writev(tid, address + at, data := end.read(fd, size))
                return len(data)
            at -= n
        raise AssertionError("nothing is left")

    def __str__(self) -> str:
        request, tid = self._request, self.thread.tid
        what = "a receive from" if request.receives else "a write to"
        return (
            f"{what} a {request.end.noun} in process {procfs.inner(tid, tid)} was interrupted and returned {self._regs.rax} of "
            f"{request.size} bytes, because the other end stalled; a program that ignores this count has lost data"
        )


def ended_early(thread: Tracee) -> Transfer | None:
    """Return the stopped thread's call if it was cut short and must be completed. A call that can simply be repeated is rewound."""
    regs = thread.getregs()
    if not 0 < regs.rax < 1 << 63:
        return None
    args = regs.rdi, regs.rsi, regs.rdx, regs.r10
    if regs.rax < min(_generates(thread.tid, regs.orig_rax, args), _MOST):
        regs.rax, regs.orig_rax, regs.rip = regs.orig_rax, NO_SYSCALL, regs.rip - 2
        thread.setregs(regs)
        return None
    request = _request(thread.tid, regs.orig_rax, args)
    return Transfer(thread, regs, request) if request is not None and regs.rax < min(request.size, _MOST) else None


async def wait_for_large(pids: Iterable[int], timeout: float | None = None, *, only_pipes: bool = False) -> None:
    """Wait, without stopping anything, until all writes have returned for which no buffer could be made large enough.

    Raises :class:`CannotMove` if one is still blocked after ``timeout`` seconds, because a freeze would cut it short.
    """
    deadline = time.monotonic() + (timeout or WRITTEN())
    requests = {c: _request(c.tid, c.nr, c.args) for c in calls((p, t) for p in pids for t in _threads(p)) if c.nr in CALLS}
    large = {c: (r, _completed(c)) for c, r in requests.items() if r and r.size > r.end.room and (r.end.noun == "pipe" or not only_pipes)}
    while large := {c: (r, n) for c, (r, n) in large.items() if n >= 0 and _completed(c) == n}:
        if time.monotonic() > deadline:
            c, (r, _) = next(iter(large.items()))
            raise CannotMove(
                f"process {procfs.inner(c.pid, c.pid)} is blocked in one write of {r.size} bytes to a {r.end.noun}, "
                "which a move would cut short",
                hint=f"it runs on; try again when the reader of that {r.end.noun} has caught up",
            )
        await asyncio.sleep(10 * POLL)


def _threads(pid: int) -> list[int]:
    try:
        return list(procfs.threads(pid))
    except ProcessLookupError:
        return []


def _completed(c: Call) -> int:
    """Return the number of writes that this thread has completed, or -1 if it has exited or the kernel does not count them.

    Sends are not counted, so for them it is 0 while the thread is blocked in that call.
    """
    if c.nr in _FLAGS:
        return 0 if calls([(c.pid, c.tid)]) == [c] else -1
    try:
        return int(procfs.read(f"/proc/{c.pid}/task/{c.tid}/io").partition(b"syscw:")[2].split()[0])
    except (FileNotFoundError, ProcessLookupError):
        return -1


async def freeze(group: Cgroup, timeout: float | None = None) -> list[Call]:
    """Freeze ``group`` like :meth:`Cgroup.freeze`, but complete short transfers. Return the system calls that its threads are in.

    If a peer has to make room first, the group is thawed meanwhile and only the affected threads stay stopped. Raises :class:`CutShort`
    if that takes more than ``timeout`` seconds; the group is frozen then too.
    """
    deadline = time.monotonic() + (timeout or WRITTEN())
    held: dict[int, Transfer] = {}
    try:
        while True:
            group.freeze()
            waiting = calls((p, t) for p in group.procs() for t in procfs.threads(p))
            suspects = [c.tid for c in waiting if c.tid not in held and (_transfers_all(c.nr, c.args) or _generates(c.tid, c.nr, c.args))]
            held |= {tid: w for tid in suspects if (w := _hold(tid)) is not None}
            if not _advance(held) or time.monotonic() > deadline:
                break
            group.thaw()
            while _advance(held) and time.monotonic() < deadline:
                await asyncio.sleep(POLL)
    finally:
        _detach(w.thread for w in held.values())
    if suspects or held:
        group.freeze()  # the detached threads have yet to enter the freezer
    if short := [str(w) for w in held.values() if w.left]:
        raise CutShort(short[0], reasons=short[1:], hint="check the program's output before you rely on it")
    return waiting


def detach_all(threads: Iterable[Tracee], timeout: float | None = None) -> list[str]:
    """Detach from these threads, first completing any transfer that was cut short. The other threads are detached at once. Blocking.

    Return a message for each transfer that stays short.
    """
    deadline = time.monotonic() + (timeout or WRITTEN())
    held: dict[int, Transfer] = {}
    for t in threads:
        try:
            if (transfer := ended_early(t)) is not None:
                held[t.tid] = transfer
                continue
        except ProcessLookupError:
            pass  # not in a stop yet, or killed
        _detach([t])
    while _advance(held) and time.monotonic() < deadline:
        time.sleep(POLL)
    _detach(w.thread for w in held.values())
    return [str(w) for w in held.values() if w.left]


def _detach(threads: Iterable[Tracee]) -> None:
    for t in threads:
        with contextlib.suppress(ProcessLookupError):  # not in a stop yet, or killed
            t.detach()


def _hold(tid: int) -> Transfer | None:
    """Seize a frozen thread and return its short transfer. If it has none, detach again and return None."""
    try:
        thread = Tracee(tid, suspend_seccomp=False)
        thread.stop()
        transfer = None
        try:
            transfer = ended_early(thread)
        finally:
            if transfer is None:
                thread.detach()
        return transfer
    except (ProcessLookupError, ChildProcessError):
        return None  # killed


def _advance(held: dict[int, Transfer]) -> bool:
    """Continue each of the short transfers, and return whether any data is left."""
    for w in held.values():
        w.advance()
    return any(w.left for w in held.values())
