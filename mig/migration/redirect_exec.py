"""Turn an exec that has just succeeded into the offer of a start by exec (:mod:`mig.migration.starter`).

Before its first instruction, the process is made to execute ``step-start`` (``mig/step_start.c``) with the same arguments and environment.
That executes the program again unless a host does, so the tracer may die at any time.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
import stat
import struct
from collections.abc import Callable
from pathlib import Path

from mig import paths
from mig.kernel import libc, procfs
from mig.kernel.ptrace import NR, PTRACE_EVENT_EXEC, PTRACE_SYSCALL, SYSCALL_STOP, InjectedError, Tracee, passed_on, ptrace
from mig.migration import starter

PROGRAM = "step-start"
_AT_EXECFN, _WORD, _MAX_LINKS = 31, 8, 16


def redirect(pid: int, let_exec: Callable[[], None], is_wanted: Callable[[], bool]) -> socket.socket | None:
    """Stop ``pid`` after the execve(2) in which it waits for ``let_exec``, and return the link of its offer.

    Return None if it runs its program as usual, because that is not what ``is_wanted`` or cannot start by exec. So it does after an
    ``OSError``. Call this in a thread of its own: before Linux 6.8 it blocks until another thread has called ``let_exec``.
    """
    tracee = Tracee(pid, suspend_seccomp=False)
    try:
        tracee.interrupt()
        let_exec()
        tracee.wait_stop()
        registers = tracee.getregs()
        if (registers.orig_rax, registers.rax) != (NR["execve"], 0) or not starter.is_plain(pid, is_traced=True) or not is_wanted():
            return None
        if not (name := _lasting_name(pid)):
            return None
        _execute_starter(tracee, name)
        return _take_offer(tracee)
    finally:
        with contextlib.suppress(ProcessLookupError):
            tracee.detach()


def _lasting_name(pid: int) -> int:
    """Return the address of the path that ``pid`` has executed, or 0 unless executing that again gives the same program.

    The parent may already know that the exec has succeeded, and remove or replace a program of its own.
    """
    address: int = dict(struct.iter_unpack("=QQ", procfs.read(f"/proc/{pid}/auxv")))[_AT_EXECFN]
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        path, end, _ = os.pread(memory.fileno(), 4096, address).partition(b"\0")  # a short read ends with the stack
    return address if end and resolve_roots_path(os.fsdecode(path)) == os.readlink(f"/proc/{pid}/exe") else 0


def resolve_roots_path(path: str) -> str:
    """Return the real path of an absolute ``path`` that only root can change, else "". Raises ``OSError``."""
    at, rest, links = Path("/"), list(Path(path).parts), 0
    while rest and os.path.isabs(path):
        st = (at := Path(os.path.normpath(at / rest.pop(0)))).lstat()
        if at.parts[1:] == ("proc",) or links > _MAX_LINKS:
            break
        if stat.S_ISLNK(st.st_mode):
            at, rest, links = at.parent, [*at.readlink().parts, *rest], links + 1
        elif st.st_uid or st.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            break
        elif not rest:
            return str(at)
    return ""


def _execute_starter(tracee: Tracee, name: int) -> None:
    """A new program's stack begins with argc, argv and the environment. So with ``name`` in place of argc it is the starter's argv."""
    tracee.begin(block=False)  # it has no signal handler yet, and the exec would keep the mask
    pid, stack, path = tracee.tid, tracee.saved.rsp, os.fsencode(paths.libexec() / PROGRAM) + b"\0"
    (count,) = struct.unpack("=Q", libc.process_vm_readv(pid, stack, _WORD))
    argv = array.array("Q", libc.process_vm_readv(pid, stack, (count + 2) * _WORD))
    argv[0] = name
    block = argv.tobytes() + path
    libc.process_vm_writev(pid, at := (stack - len(block)) & -_WORD, block)
    try:
        tracee.syscall("execve", at + len(argv) * _WORD, at, stack + len(argv) * _WORD, event=PTRACE_EVENT_EXEC)
    except InjectedError:
        tracee.undo()
        raise


def _take_offer(tracee: Tracee) -> socket.socket | None:
    sig = 0
    while True:
        ptrace(PTRACE_SYSCALL, tracee.tid, 0, sig)
        sig = passed_on(status := tracee.wait())
        if status >> 8 == SYSCALL_STOP and (registers := tracee.getregs()).orig_rax == NR["fcntl"]:
            return None if registers.rdi >> 31 else socket.socket(fileno=libc.pidfd_getfd(tracee.tid, registers.rdi))
