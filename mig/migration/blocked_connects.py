"""Completes a blocking ``connect`` whose handshake has ended while its thread was frozen or stopped.

The kernel would restart the call and return the handshake's result. A restored socket counts as connected from the start, so there
the restarted call fails with ``EISCONN``.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Any

from mig.criu import images
from mig.deputy import restart_syscalls
from mig.kernel import procfs
from mig.migration.errors import Changed
from mig.network.sockets import CLOSE_WAIT, ESTABLISHED, Inet

_NR_CONNECT = 42


def complete(img: str, cores: Mapping[int, Any], targets: procfs.Targets, inet: Mapping[int, Inet]) -> None:
    """Patch the images of the frozen tree so that each such call returns 0. Raises :class:`Changed` if a handshake has failed.

    ``cores`` are the threads' images by TID, and ``inet`` the tree's sockets by inode. Their packets must be held back.
    """
    suspects = {tid: core.thread_info.gpregs for tid, core in cores.items() if inet and _may_repeat_connect(core.thread_info.gpregs)}
    if not suspects:
        return
    by_target = {f"socket:[{ino}]": s for ino, s in inet.items() if s.protocol == "tcp"}
    for pid, descriptors in targets.items():
        for thread in procfs.threads(pid):
            regs = suspects.get(tid := procfs.inner(pid, thread))
            if regs is None or (s := by_target.get(descriptors.get(regs.di & 0xFFFFFFFF, ""))) is None:
                continue
            if not restart_syscalls.is_at_syscall(thread, regs.ip):
                continue
            if s.was_reset:  # its error cannot be read without clearing it
                raise Changed("its call of connect has just failed, and it has yet to get that result", hint="try again while it runs")
            if s.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] in (ESTABLISHED, CLOSE_WAIT):
                images.complete_call(img, tid, 0)


def _may_repeat_connect(regs: Any) -> bool:
    """Return whether CRIU has rewound the thread to its call, or it has not run since an earlier restore did."""
    return regs.ax == _NR_CONNECT and regs.orig_ax in (_NR_CONNECT, (1 << 64) - 1)
