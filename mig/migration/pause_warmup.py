"""Run the source's code of the pause once before the freeze, so that it is fast then. See :mod:`mig.criu.warmup`."""

from __future__ import annotations

import contextlib

from mig import native
from mig.criu import images, warmup
from mig.deputy import restart_syscalls
from mig.inspect import faulted, sockets
from mig.kernel.cgroup import Cgroup


def run(img_dir: str, pid: int, group: Cgroup, *, is_connected: bool) -> None:
    """Work on dummy images beside ``img_dir``, and on the running tree of ``pid`` in ``group``. Errors are left to the real steps."""
    with contextlib.suppress(OSError), warmup.images(img_dir) as img:
        images.carry_files(img)
        images.pending_signals(img, warmup.PID)
        restart_syscalls.interrupted(restart_syscalls.calls([(pid, pid)]))
        faulted.first([pid])
        if is_connected and not native.problem():
            native.library()
        group.is_frozen()
        with contextlib.closing(sockets.UnixDiag(pid)) as diag:
            diag.unaccepted()
