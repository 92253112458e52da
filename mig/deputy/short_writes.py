"""Complete the pipe writes that a freeze or a ptrace stop cuts short.

A write to a full pipe blocks until all data is written. The freezer or ptrace wakes the thread, and the kernel returns the partial
count, as after Ctrl-Z and ``fg``. A program that ignores the count loses data. So the rest is written on its behalf before it sees the
result: by enlarging the pipe if possible, and otherwise as fast as the reader allows.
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
MAX_PIPE_SIZE = 1 << 20
"""The pipe capacity, in bytes, that is available on every node: the kernel's default limit without CAP_SYS_RESOURCE."""
PIECE = 1 << 16
POLL = 0.002


class Write:
    """A short write by ``thread``, which is in a ptrace stop at the call's exit. ``parts`` are the address and length of its buffers."""

    def __init__(self, thread: Tracee, regs: user_regs_struct, parts: list[tuple[int, int]]) -> None:
        self.thread, self._regs, self._parts = thread, regs, parts
        self.left = sum(n for _, n in parts) - regs.rax
        """Number of bytes still to be written. 0 also if the rest cannot be written."""

    def write_more(self) -> None:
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
            self.thread.setregs(self._regs)  # update at once, so that the count is right even if we are killed

    def _next(self) -> bytes:
        at = self._regs.rax
        for address, n in self._parts:
            if at < n:
                return process_vm_readv(self.thread.tid, address + at, min(n - at, PIECE))
            at -= n
        raise AssertionError("nothing is left")


def _widen(fd: int, more: int) -> bool:
    """Enlarge the pipe by up to ``more`` bytes. Return False if it cannot grow."""
    size = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)
    if size >= MAX_PIPE_SIZE:
        return False
    try:
        return fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, min(MAX_PIPE_SIZE, size + more)) > size
    except OSError:
        return False  # the limit is lower here


def ended_early(thread: Tracee) -> Write | None:
    """Return the stopped thread's write if it is a blocking write to a pipe that was cut short, otherwise None."""
    regs = thread.getregs()
    if regs.orig_rax not in CALLS or not 0 < regs.rax < 1 << 63 or not _is_blocking_pipe(thread.tid, _fd(regs)):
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


def _is_blocking_pipe(tid: int, fd: int) -> bool:
    """Return whether this descriptor is a pipe in blocking mode."""
    try:
        return stat.S_ISFIFO(os.stat(f"/proc/{tid}/fd/{fd}").st_mode) and not procfs.descriptor(tid, fd).flags & os.O_NONBLOCK
    except (FileNotFoundError, ProcessLookupError):
        return False


async def wait_for_large(pids: Iterable[int], timeout: float | None = None) -> None:
    """Wait, without stopping anything, until all writes that exceed the maximum pipe capacity have returned.

    Raises :class:`CannotMove` if one is still blocked after ``timeout`` seconds, because a freeze would cut it short.
    """
    deadline = time.monotonic() + (timeout or WRITTEN())
    large = {c: _completed(c) for c in calls((p, t) for p in pids for t in _threads(p)) if _size(c) > MAX_PIPE_SIZE}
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
    """Return the byte count of a blocking write to a pipe, or 0 for any other call."""
    if c.nr not in CALLS or not _is_blocking_pipe(c.tid, c.args[0] & 0xFFFFFFFF):
        return 0
    try:
        return c.args[2] if c.nr == NR_WRITE else sum(n for _, n in _vector(c.tid, c.args[1], c.args[2]))
    except OSError:
        return 0  # the thread has ended


def _completed(c: Call) -> int:
    """Return the number of writes that this thread has completed, or -1 if it has exited or the kernel does not count them."""
    try:
        return int(procfs.read(f"/proc/{c.pid}/task/{c.tid}/io").partition(b"syscw:")[2].split()[0])
    except (FileNotFoundError, ProcessLookupError):
        return -1


async def freeze(group: Cgroup, timeout: float | None = None) -> list[Call]:
    """Freeze ``group`` like :meth:`Cgroup.freeze`, but complete short pipe writes. Return the system calls that its threads are in.

    If a reader has to drain a pipe first, the group is thawed meanwhile and only the writers stay stopped.
    """
    deadline = time.monotonic() + (timeout or WRITTEN())
    held: dict[int, Write] = {}
    try:
        while True:
            group.freeze()
            waiting = calls((p, t) for p in group.procs() for t in procfs.threads(p))
            held |= {c.tid: w for c in waiting if c.nr in CALLS and c.tid not in held and (w := _hold(c.tid)) is not None}
            if not _write_remaining(held) or time.monotonic() > deadline:
                break
            group.thaw()
            while _write_remaining(held) and time.monotonic() < deadline:
                await asyncio.sleep(POLL)
    finally:
        _detach(w.thread for w in held.values())
    if held:
        group.freeze()  # the detached threads have yet to enter the freezer
    return waiting


def detach_all(threads: Iterable[Tracee], timeout: float | None = None) -> None:
    """Detach from these threads, first completing any pipe write that was cut short. The other threads are detached at once. Blocking."""
    deadline = time.monotonic() + (timeout or WRITTEN())
    held: dict[int, Write] = {}
    for t in threads:
        try:
            if (write := ended_early(t)) is not None:
                held[t.tid] = write
                continue
        except ProcessLookupError:
            pass  # not in a stop yet, or killed
        _detach([t])
    while _write_remaining(held) and time.monotonic() < deadline:
        time.sleep(POLL)
    _detach(w.thread for w in held.values())


def _detach(threads: Iterable[Tracee]) -> None:
    for t in threads:
        with contextlib.suppress(ProcessLookupError):  # not in a stop yet, or killed
            t.detach()


def _hold(tid: int) -> Write | None:
    """Seize a frozen thread and return its short write. If it has none, detach again and return None."""
    try:
        thread = Tracee(tid, suspend_seccomp=False)
        thread.stop()
        write = ended_early(thread)
        if write is None:
            thread.detach()
        return write
    except (ProcessLookupError, ChildProcessError):
        return None  # killed


def _write_remaining(held: dict[int, Write]) -> bool:
    """Continue each of the short writes, and return whether any data is left."""
    for w in held.values():
        w.write_more()
    return any(w.left for w in held.values())
