"""The files of /proc that a process may keep open across a move. The source refuses the move, and the destination the images, for any
other.

CRIU reopens these files in the cell, as root. So each must exist there, have the same meaning, and expose nothing that only root may
read.
"""

from __future__ import annotations

import os
from collections.abc import Collection

_SYSTEM_WIDE = frozenset({
    "buddyinfo", "cmdline", "cpuinfo", "devices", "diskstats", "filesystems", "interrupts", "loadavg", "meminfo", "mounts", "partitions",
    "pressure/cpu", "pressure/io", "pressure/memory", "softirqs", "stat", "swaps", "uptime", "version", "vmstat", "zoneinfo",
})  # fmt: skip
"""System-wide files whose contents do not depend on the reader."""
_PER_PROCESS = frozenset({
    "", "auxv", "cgroup", "cmdline", "comm", "coredump_filter", "environ", "fd", "fdinfo", "io", "limits", "maps", "mountinfo", "mounts",
    "net/dev", "net/netstat", "net/snmp", "net/sockstat", "numa_maps", "oom_score", "oom_score_adj", "sched", "schedstat", "smaps",
    "smaps_rollup", "stat", "statm", "status", "task", "wchan",
})  # fmt: skip
"""Per-process files, allowed for the tree's own processes. pagemap is excluded, because the opener's privileges decide what it shows."""
MEMORY = "mem"
"""The file through which JIT compilers (Julia) write to their own execute-only memory."""
_WRITES = os.O_WRONLY | os.O_RDWR


def is_memory(path: str) -> bool:
    """Return whether ``path`` is some process's :data:`MEMORY`.

    Access through it does not wait for a page fault that userfaultfd would resolve. It fails with EIO, which Julia ignores.
    """
    return path.startswith("/proc/") and path.endswith(f"/{MEMORY}")


def can_reopen(path: str, flags: int, pids: Collection[int]) -> bool:
    """Return whether the /proc file ``path``, opened with ``flags`` by the tree of ``pids``, can be reopened on any node."""
    first, _, rest = path.removeprefix("/proc/").partition("/")
    if flags & _WRITES:
        return False
    if first.isdigit():
        return int(first) in pids and rest in _PER_PROCESS
    return (f"{first}/{rest}" if rest else first) in _SYSTEM_WIDE
