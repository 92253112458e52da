"""Make a process the named owner of a flock(2) lock that its open file description holds already.

/proc/locks and lslocks name the process that made the last call which changed the lock.  For a guest that has come home that is the keeper.
"""

from __future__ import annotations

import fcntl
import os
import struct
import time
from collections.abc import Collection

from mig import timeouts
from mig.deputy.remote_syscalls import MAP_PRIVATE_ANONYMOUS, PROT_READ
from mig.kernel import procfs
from mig.kernel.flock_passing import held_off
from mig.kernel.fullio import pwrite_all
from mig.kernel.ptrace import NO_SYSCALL, NR, Tracee

_PROT_EXEC = 4
_SYSCALL = b"\x0f\x05"
_POLL_S = 0.0001


def shared(thread: Tracee, fd: int, spare: int) -> None:
    """Retake the shared lock on the tracee's ``fd``, while ``spare``, our own description of the file, holds the lock in between."""
    fcntl.flock(spare, fcntl.LOCK_SH | fcntl.LOCK_NB)
    thread.syscall("flock", fd, fcntl.LOCK_UN)
    thread.syscall("flock", fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    fcntl.flock(spare, fcntl.LOCK_UN)


def exclusive(thread: Tracee, fds: Collection[int]) -> None:
    """Retake the exclusive locks on the tracee's ``fds``, each by a downgrade and an upgrade. Raises ``OSError``.

    If a reader gets in between, the process loses the lock, so the caller must verify it. Waiters are held off, and the thread makes
    both calls without stopping, so the gap is about a microsecond.
    """
    code = b"".join(_call("flock", fd, kind | fcntl.LOCK_NB) for fd in fds for kind in (fcntl.LOCK_SH, fcntl.LOCK_EX))
    code += (wait := _call("pause", 0, 0)) + struct.pack("=Bb", 0xEB, -len(wait) - 2)  # and jump back to it
    page = thread.syscall("mmap", 0, len(code), PROT_READ | _PROT_EXEC, MAP_PRIVATE_ANONYMOUS, -1, 0)
    try:
        memory = os.open(f"/proc/{thread.tid}/mem", os.O_WRONLY | os.O_CLOEXEC)
        try:
            pwrite_all(memory, code, page)
        finally:
            os.close(memory)
        registers = thread.saved.copy()
        registers.rip, registers.orig_rax = page, NO_SYSCALL
        thread.setregs(registers)
        with held_off(fds, thread.tid):
            thread.cont()
            deadline = time.monotonic() + timeouts.BETWEEN()
            while procfs.state(thread.tid) in ("R", "D") and time.monotonic() < deadline:
                time.sleep(_POLL_S)
            thread.stop()
    finally:
        thread.syscall("munmap", page, len(code))


def _call(name: str, first: int, second: int) -> bytes:
    """Assemble a two-argument system call: ``mov eax, NR; mov edi, first; mov esi, second; syscall``."""
    return struct.pack("=BIBIBI", 0xB8, NR[name], 0xBF, first, 0xBE, second) + _SYSCALL
