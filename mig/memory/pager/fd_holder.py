"""fd holders: processes that share the pager's descriptor table, so that a crash of the pager never closes a userfaultfd.

When a userfaultfd's last descriptor closes, its memory is unregistered and missing pages read as zeros: silent corruption. An fd holder
(``mig-guardian`` in ``ps``) is created with ``clone(CLONE_FILES)``, so it shares every descriptor of the pager, including those that the
kernel creates when the guest forks. While one holder lives, threads that touch a missing page wait.

A holder has one task: when the keeper dies, it kills the cell, waits until the cell is empty, and exits. The keeper decides whether a
dead pager is replaced.

There are two holders (:data:`COUNT`), each in its own session. Even if the pager, the keeper and one holder are killed at the same
instant, the other still kills the guest before it can read a missing page.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import time
from pathlib import Path

from mig import timeouts
from mig.kernel import libc, portable
from mig.kernel.cell_group import CellGroup
from mig.kernel.ready import readable

_NR_CLONE = 56  # x86-64
_CLONE_FILES = 0x400
_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.argtypes = [ctypes.c_long] * 6
_libc.syscall.restype = ctypes.c_long
COUNT = 2


def start(keeper: int, cell: Path) -> int:
    """Fork an fd holder of the calling, single-threaded process, and return its PID. ``keeper`` is a PID, ``cell`` a cgroup."""
    pid = int(_libc.syscall(_NR_CLONE, _CLONE_FILES | signal.SIGCHLD, 0, 0, 0, 0))
    if pid < 0:
        raise OSError(ctypes.get_errno(), "clone")
    if pid == 0:
        try:
            guard(keeper, cell)
        finally:
            os._exit(0)
    return pid


def guard(keeper: int, cell: Path) -> None:
    """Run an fd holder: wait until the keeper exits, then kill the cell."""
    libc.set_name("mig-guardian")
    os.setsid()
    with contextlib.suppress(OSError):  # it has no memory to speak of, and must not be chosen for lack of it
        Path("/proc/self/oom_score_adj").write_text("-1000")
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        watched = portable.pidfd_open(keeper)
    except ProcessLookupError:
        end(cell)
        return
    readable(watched)
    end(cell)


def end(cell: Path) -> None:
    """Kill what is in the cell, frozen or not, and wait until it is gone."""
    deadline = time.monotonic() + timeouts.CELL_ENDED()
    with contextlib.suppress(FileNotFoundError):
        group = CellGroup(cell)
        group.begin_to_kill()
        while group.populated() and time.monotonic() < deadline:
            time.sleep(0.002)
