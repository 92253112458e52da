"""Make each process that CRIU restores enter the rebuilt sandbox. This runs in CRIU's parent, with ``mig/sandbox/preload.c``.

A process can enter a user namespace only while it has one thread, and inside it may not choose the IDs of new threads. So it enters just
before CRIU's restorer creates them, and we trace the restorer and choose each ID for it through ``ns_last_pid``.
"""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

from mig.criu import sandbox_images
from mig.kernel import libc
from mig.kernel.ptrace import NO_SYSCALL, NR, PTRACE_SYSCALL, SYSCALL_STOP, Tracee, TraceeDied, passed_on, ptrace
from mig.model import Sandbox
from mig.pids.registry import open_cursor, read_cursor, write_cursor
from mig.sandbox.view import View

_IDS = "ids"
"""The file in the image directory that has the guest's real UID, GID and groups, as 32-bit numbers."""
_NR_CLONE3, _SET_TID = 435, 64
"""The number of clone3(2), and the offset of ``set_tid`` and ``set_tid_size`` in its argument."""
_AT_ENTRY = (1 << 64) - 38
"""What rax holds when a traced thread enters a system call: -ENOSYS."""


class SandboxEntry:
    """The rebuilt sandbox of one restore. ``view`` is None without a view, and ``users`` -1 without a user namespace.

    Create it before the cell's root changes, and before its other processes are forked.
    """

    def __init__(self, sandbox: Sandbox, view: View | None, users: int) -> None:
        self.sandbox, self.view, self.users = sandbox, view, users
        self.arrivals, self._announce = os.pipe()
        """A pipe on which each process announces its PID once it is in the user namespace."""
        self._cursor = open_cursor()
        self._threads: dict[int, int] = {}

    @property
    def descriptors(self) -> list[int]:
        """The descriptors of the view, if there is one, and then of the user namespace, if there is one."""
        return [fd for fd in (*(self.view or ()), self.users) if fd >= 0]

    def environment(self, img_fd: int) -> dict[str, str]:
        """Return the variables for the environment of CRIU, which opens our descriptors through /proc."""
        ours, env = f"/proc/{os.getpid()}/fd", {}
        if self.view is not None:
            env["MIG_VIEW"] = f"{ours}/{self.view.root}"
            if self.sandbox.view == Sandbox.NAMESPACE and self.sandbox.root == "/":  # else it stays chrooted, which denies it more
                env["MIG_MOUNTS"] = f"{ours}/{self.view.namespace}"
        if self.users >= 0:
            env |= {"MIG_USERS": f"{ours}/{self.users}", "MIG_IDS": f"{ours}/{img_fd}/{_IDS}", "MIG_ARRIVALS": f"{ours}/{self._announce}"}
        return env

    def lead(self, img: str, given: Callable[[int], str]) -> None:
        """Patch the images for a restore into the sandbox. For ``given`` see :func:`mig.criu.sandbox_images.add_prefix`."""
        if self.view is not None:
            sandbox_images.add_prefix(img, f"/proc/{os.getpid()}/fd/{self.view.root}", given)
        if self.users >= 0:
            ids = sandbox_images.set_inner_ids(img, self.sandbox)
            Path(img, _IDS).write_bytes(struct.pack(f"={len(ids)}I", *ids))
            self._threads = sandbox_images.thread_counts(img)

    def admit(self) -> None:
        """Release the next process that has announced itself, and give its threads their IDs. Blocks until they exist."""
        (pid,) = struct.unpack("=i", os.read(self.arrivals, 4))
        with contextlib.suppress(TraceeDied, ProcessLookupError):  # CRIU reports it
            t = Tracee(pid, suspend_seccomp=False)
            t.stop()
            _run_to(t, NR["pause"])
            registers = t.getregs()
            registers.orig_rax = NO_SYSCALL
            t.setregs(registers)
            if self._threads[pid] > 1:
                with self._borrowed_cursor():
                    for _ in range(self._threads[pid] - 1):
                        self._create_thread(t)
            t.detach()

    @contextlib.contextmanager
    def _borrowed_cursor(self) -> Iterator[None]:
        """Stop the cell's PID 1, which would rewind ``ns_last_pid`` to the guest's PID range, and restore both afterwards."""
        with contextlib.ExitStack() as stack:
            if os.getpid() != 1:
                (init := Tracee(1, suspend_seccomp=False)).stop()
                stack.callback(init.detach)
            stack.callback(write_cursor, self._cursor, read_cursor(self._cursor))
            yield

    def _create_thread(self, t: Tracee) -> None:
        _run_to(t, _NR_CLONE3)
        at = t.getregs().rdi + _SET_TID
        (address,) = struct.unpack("=Q", libc.process_vm_readv(t.tid, at, 8))
        (tid,) = struct.unpack("=i", libc.process_vm_readv(t.tid, address, 4))
        libc.process_vm_writev(t.tid, at, bytes(16))
        write_cursor(self._cursor, tid - 1)  # the restorer checks the result
        _step(t)


def _step(t: Tracee) -> None:
    """Run the thread until it enters or leaves a system call."""
    sig = 0
    while True:
        ptrace(PTRACE_SYSCALL, t.tid, 0, sig)
        if (status := t.wait()) >> 8 == SYSCALL_STOP:
            return
        sig = passed_on(status)


def _run_to(t: Tracee, number: int) -> None:
    """Run the thread until it enters the system call ``number``."""
    while True:
        _step(t)
        if (registers := t.getregs()).orig_rax == number and registers.rax == _AT_ENTRY:
            return
