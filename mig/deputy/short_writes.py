"""Writes to pipes that end early because we stop their thread, and how they are finished all the same.

A write to a full pipe waits until all of it is through.  Whatever stops its thread, the freezer or ptrace, wakes it, and the kernel ends
the call: it returns how much was written by then, as after Ctrl-Z and ``fg``.  A program that does not look at the count loses data.  So
the rest is written for it before it sees the result: into more room, if the pipe may get it, or else as fast as somebody reads.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import stat
import struct
import time
from collections.abc import Iterable

from mig.deputy.restart_syscalls import Call, calls
from mig.errors import CannotMove
from mig.kernel import procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.libc import process_vm_readv
from mig.kernel.ptrace import Tracee, user_regs_struct
from mig.timeouts import WRITTEN

NR_WRITE, NR_WRITEV = 1, 20
CALLS = (NR_WRITE, NR_WRITEV)
ROOM = 1 << 20
"""Bytes that a pipe can get on every node: the kernel's default for ordinary users, who are not the only ones without CAP_SYS_RESOURCE."""
PIECE = 1 << 16
POLL = 0.002


class Write:
    """That of thread ``thread``, which stands in a ptrace stop behind it.  ``parts``: address and length of what it was to write."""

    def __init__(self, thread: Tracee, regs: user_regs_struct, parts: list[tuple[int, int]]) -> None:
        self.thread, self._regs, self._parts = thread, regs, parts
        self.left = sum(n for _, n in parts) - regs.rax
        """Bytes that are still to be written; 0 also where they cannot be."""

    def go_on(self) -> None:
        """Write as much as the pipe takes now."""
        if self.left:
            try:
                fd = os.open(f"/proc/{self.thread.tid}/fd/{_fd(self._regs)}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
                try:
                    self._write(fd)
                finally:
                    os.close(fd)
            except OSError:
                self.left = 0  # nobody reads any more, the thread was killed, or its memory ends: its next call will tell

    def _write(self, fd: int) -> None:
        while self.left:
            try:
                n = os.write(fd, self._next())
            except BlockingIOError:
                if not _widen(fd, self.left):
                    return
                continue
            self.left -= n
            self._regs.rax += n
            self.thread.setregs(self._regs)  # at once: should we be killed, the thread shall know what was written

    def _next(self) -> bytes:
        at = self._regs.rax
        for address, n in self._parts:
            if at < n:
                return process_vm_readv(self.thread.tid, address + at, min(n - at, PIECE))
            at -= n
        raise AssertionError("nothing is left")


def _widen(fd: int, more: int) -> bool:
    """Room for so many bytes more, or as many as there may be; False when there is no more to have."""
    size = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)
    if size >= ROOM:
        return False
    try:
        return fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, min(ROOM, size + more)) > size
    except OSError:
        return False  # the limit is lower here


def ended_early(thread: Tracee) -> Write | None:
    """The write behind which this thread stands, if it has written a part of what it was told and would have waited to write the rest."""
    regs = thread.getregs()
    if regs.orig_rax not in CALLS or not 0 < regs.rax < 1 << 63 or not _waits(thread.tid, _fd(regs)):
        return None
    try:
        parts = [(regs.rsi, regs.rdx)] if regs.orig_rax == NR_WRITE else _vector(thread.tid, regs.rsi, regs.rdx)
    except OSError:
        return None
    write = Write(thread, regs, parts)
    return write if write.left > 0 else None


def _fd(regs: user_regs_struct) -> int:
    return regs.rdi & 0xFFFFFFFF


def _vector(tid: int, address: int, n: int) -> list[tuple[int, int]]:
    return [(base, size) for base, size in struct.iter_unpack("QQ", process_vm_readv(tid, address, 16 * n))]


def _waits(tid: int, fd: int) -> bool:
    """Whether a write to this descriptor goes to a pipe and waits for room."""
    try:
        return stat.S_ISFIFO(os.stat(f"/proc/{tid}/fd/{fd}").st_mode) and not procfs.descriptor(tid, fd).flags & os.O_NONBLOCK
    except (FileNotFoundError, ProcessLookupError):
        return False


async def wait_for_large(pids: Iterable[int], patience: float | None = None) -> None:
    """Wait until the writes have returned that are too large for a pipe to hold.  Nothing is stopped.

    Raises :class:`CannotMove` if one is still blocked after ``patience`` seconds: a stop would cut it short.
    """
    deadline = time.monotonic() + (patience or WRITTEN())
    large = {c: _completed(c) for c in calls((p, t) for p in pids for t in _threads(p)) if _size(c) > ROOM}
    while large := {c: n for c, n in large.items() if n >= 0 and _completed(c) == n}:
        if time.monotonic() > deadline:
            c = next(iter(large))
            raise CannotMove(
                f"process {procfs.inner(c.pid, c.pid)} is blocked in one write of {_size(c)} bytes to a pipe, which a move would cut short",
                hint="it runs on; try again when the reader of that pipe has caught up",
            )
        await asyncio.sleep(10 * POLL)


def _threads(pid: int) -> list[int]:
    try:
        return list(procfs.threads(pid))
    except ProcessLookupError:
        return []


def _size(c: Call) -> int:
    """Bytes of a blocking write to a pipe; 0 for any other call."""
    if c.nr not in CALLS or not _waits(c.tid, c.args[0] & 0xFFFFFFFF):
        return 0
    try:
        return c.args[2] if c.nr == NR_WRITE else sum(n for _, n in _vector(c.tid, c.args[1], c.args[2]))
    except OSError:
        return 0  # the thread has ended


def _completed(c: Call) -> int:
    """How many writes of this thread have returned; -1 if it has ended, or the kernel does not count them."""
    try:
        return int(procfs.read(f"/proc/{c.pid}/task/{c.tid}/io").partition(b"syscw:")[2].split()[0])
    except (FileNotFoundError, ProcessLookupError):
        return -1


async def freeze(group: Cgroup, patience: float | None = None) -> list[Call]:
    """As :meth:`Cgroup.freeze`, but no write to a pipe is ended early; returns what the threads of ``group`` wait in.

    Where somebody has to read first, the group is thawed meanwhile: only who writes stands still, as it would.
    """
    deadline = time.monotonic() + (patience or WRITTEN())
    held: dict[int, Write] = {}
    try:
        while True:
            group.freeze()
            waiting = calls((p, t) for p in group.procs() for t in procfs.threads(p))
            held |= {c.tid: w for c in waiting if c.nr in CALLS and c.tid not in held and (w := _hold(c.tid)) is not None}
            if not _left(held) or time.monotonic() > deadline:
                break
            group.thaw()
            while _left(held) and time.monotonic() < deadline:
                await asyncio.sleep(POLL)
    finally:
        _detach(w.thread for w in held.values())
    if held:
        group.freeze()  # they are on their way from our stop to the freezer's
    return waiting


def let_go(threads: Iterable[Tracee], patience: float | None = None) -> None:
    """Let go of threads that are stopped or should have been; the others go on before those whose writes have to be finished.  Blocking."""
    deadline = time.monotonic() + (patience or WRITTEN())
    held: dict[int, Write] = {}
    for t in threads:
        try:
            if (write := ended_early(t)) is not None:
                held[t.tid] = write
                continue
        except ProcessLookupError:
            pass  # not in a stop yet, or killed
        _detach([t])
    while _left(held) and time.monotonic() < deadline:
        time.sleep(POLL)
    _detach(w.thread for w in held.values())


def _detach(threads: Iterable[Tracee]) -> None:
    for t in threads:
        with contextlib.suppress(ProcessLookupError):  # not in a stop yet, or killed
            t.detach()


def _hold(tid: int) -> Write | None:
    """Take a frozen thread that stands behind a write that was ended early."""
    try:
        thread = Tracee(tid, suspend_seccomp=False)
        thread.stop()
        write = ended_early(thread)
        if write is None:
            thread.detach()
        return write
    except (ProcessLookupError, ChildProcessError):
        return None  # killed


def _left(held: dict[int, Write]) -> bool:
    """Whether something is left to write after they have gone on."""
    for w in held.values():
        w.go_on()
    return any(w.left for w in held.values())
