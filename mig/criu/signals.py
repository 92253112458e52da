"""The signal state that CRIU loses.

* Its parasite code ends with a breakpoint, for which the kernel resets an ignored SIGTRAP, in the process and so in the images.
* It refuses a process with a pending SIGTRAP.
* A restore sets the action for SIGCHLD while the other threads queue their signals. That discards their SIGCHLD unless it has a handler.
"""

from __future__ import annotations

import contextlib
import signal
import struct
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.deputy.remote_syscalls import injecting
from mig.kernel import libc, procfs

_TRAP = 1 << signal.SIGTRAP - 1


def traps(pids: Iterable[int]) -> tuple[list[int], list[int]]:
    """Return the frozen processes that ignore SIGTRAP, and those for which it is pending."""
    statuses = {}
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            statuses[pid] = procfs.status(pid)
    ignoring = [pid for pid, s in statuses.items() if s.sig_ignored & _TRAP]
    return ignoring, [pid for pid, s in statuses.items() if (s.shd_pending | s.sig_pending) & _TRAP]


def ignore_trap_in_images(img_dir: str, pids: Iterable[int]) -> None:
    """Make the restore of these processes, which are numbered as in the images, ignore SIGTRAP."""
    for pid in pids:
        magic, (core,) = images.read_entries(path := Path(img_dir, f"core-{pid}.img"), layout.image("core").core_entry)
        core.tc.sigactions[signal.SIGTRAP - 1].sigaction = signal.SIG_IGN
        images.write_entries(path, magic, [core])


def ignore_trap(pid: int) -> None:
    """Make a frozen process ignore SIGTRAP again after a dump. Raises ``OSError``."""
    with contextlib.suppress(ProcessLookupError):
        if not procfs.status(pid).sig_ignored & _TRAP:
            with injecting(pid) as (thread, scratch):
                libc.process_vm_writev(pid, scratch, struct.pack("=Q24x", signal.SIG_IGN))
                thread.syscall("rt_sigaction", signal.SIGTRAP, scratch, 0, 8)


def with_lost_sigchld(cores: Mapping[int, Any], tree: Iterable[Any]) -> list[int]:
    """Return the threads whose pending SIGCHLD a restore may discard. ``tree`` has the entries of ``pstree.img``."""
    return [
        tid
        for process in tree
        for tid in process.threads[1:]  # the first is the main thread, and uninitialized for a zombie
        if any(pending.siginfo[0] == signal.SIGCHLD for pending in cores[tid].thread_core.signals_p.signals)
        and cores[process.pid].tc.sigactions[signal.SIGCHLD - 1].sigaction in (signal.SIG_DFL, signal.SIG_IGN)
    ]
