"""Enable the cgroup v2 cpu controller for a group's children.

systemd enables it below the root only while some unit wants it. So it may be off on a machine where nobody is logged in, and on, with
equal weights, after the first login.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from mig.kernel import cgroup, procfs

_REAL_TIME = (os.SCHED_FIFO, os.SCHED_RR)


def given(parent: Path) -> bool:
    """Return whether the cpu controller is enabled for the children of ``parent``."""
    return "cpu" in (parent / "cgroup.subtree_control").read_text().split()


def give(parent: Path) -> str:
    """Enable the cpu controller for the children of ``parent``. Return "" on success, otherwise the reason."""
    try:
        if given(parent):
            return ""
        if "cpu" not in (parent / "cgroup.controllers").read_text().split():
            return "this machine has no cpu cgroup controller"
        (parent / "cgroup.subtree_control").write_text("+cpu")
    except OSError as e:
        if e.errno == errno.EINVAL and (found := real_time()):
            return hindered(found)
        return f"{parent / 'cgroup.subtree_control'}: {e.strerror}"
    return ""


def refusal(parent: Path) -> str:
    """Return why :func:`give` would fail, or "", by trying it and undoing the change."""
    if given(parent):
        return ""
    why = give(parent)
    if not why:
        (parent / "cgroup.subtree_control").write_text("-cpu")
    return why


def real_time() -> list[str]:
    """Return the programs with real-time threads outside the root group, which block the cpu controller under CONFIG_RT_GROUP_SCHED."""
    found = []
    for name in os.listdir("/proc"):
        if name.isdigit():
            try:
                pid = int(name)
                if any(_is_real_time(t) for t in procfs.threads(pid)) and not _in_root(pid):
                    found.append(f"{procfs.comm(pid)} ({pid})")
            except ProcessLookupError:
                continue
    return found


def hindered(programs: list[str]) -> str:
    """Return the message that these real-time ``programs`` prevent enabling the cpu controller."""
    named = ", ".join(programs[:3]) + (" and others" if len(programs) > 3 else "")
    return f"the kernel gives no weights to groups while {named} {'has' if len(programs) == 1 else 'have'} real-time threads"


def _is_real_time(tid: int) -> bool:
    return os.sched_getscheduler(tid) & ~os.SCHED_RESET_ON_FORK in _REAL_TIME


def _in_root(pid: int) -> bool:
    return any(not controllers and group == "/" for controllers, group in cgroup.memberships(pid))
