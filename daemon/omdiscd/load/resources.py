"""This node's CPUs, memory, CPU usage and speed. Cgroup limits are applied, so a container counts as a smaller machine."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import time
from pathlib import Path

import psutil

from mig import paths
from mig import timeouts as timeouts
from mig.kernel import cgroup, mounts
from mig.kernel.pidfd import boot_id

_INITIAL_PIDNS = 0xEFFFFFFC
"""Inode of the initial pid namespace (PROC_PID_INIT_INO): there /proc shows the whole machine."""
_STANDARD = 74.0
"""Rounds of :func:`_work` per second on the reference CPU under CPython 3.14. Nodes of version 0.1.0 use 80, under Debian's 3.11."""


@functools.cache
def own_cgroup(controller: str) -> Path | None:
    """Return omdiscd's cgroup directory for a v1 ``controller``, or for v2 if that is "". Return None if it is not mounted or is the
    root.
    """
    if controller in ("cpu", "cpuacct") and (work := cgroup.work_group()) is not None:
        return work
    mine = ""
    for controllers, group in cgroup.memberships():
        if controller in controllers if controller else not controllers:
            mine = group
    if mine in ("", "/"):
        return None  # the root's figures are those of the machine, which psutil gives
    for m in mounts.mounted():
        if (m.kind == "cgroup2" and not controller) or (m.kind == "cgroup" and controller in m.options):
            d = Path(m.where + mine)
            return d if d.is_dir() else None
    return None


def _number(directory: Path | None, name: str, field: int = 0) -> int | None:
    """Read a number from a cgroup file. Return None if the file is missing or holds ``max`` or -1."""
    if directory is None:
        return None
    with contextlib.suppress(OSError, ValueError, IndexError):
        n = int((directory / name).read_text().split()[field])
        return n if 0 <= n < 1 << 60 else None
    return None


def cpus() -> float:
    """Return the number of usable CPUs: the size of the affinity mask, capped by the cgroup's quota."""
    n = float(len(os.sched_getaffinity(0)))
    v2, v1 = own_cgroup(""), own_cgroup("cpu")
    for quota, period in (
        (_number(v2, "cpu.max"), _number(v2, "cpu.max", 1)),
        (_number(v1, "cpu.cfs_quota_us"), _number(v1, "cpu.cfs_period_us")),
    ):
        if quota and period:
            n = min(n, quota / period)
    return n


def memory(limit: int = 0, taken: int = 0) -> tuple[int, int, int]:
    """Return this node's total, free and unused memory in bytes, capped by its cgroup and by ``limit``, of which ``taken`` is in use.

    Free memory includes caches that the kernel would drop; unused memory does not.
    """
    m = psutil.virtual_memory()
    total, free, unused = int(m.total), int(m.available), int(m.free)
    v2, v1 = own_cgroup(""), own_cgroup("memory")
    for bound, used in (
        (_number(v2, "memory.max"), _number(v2, "memory.current")),
        (_number(v1, "memory.limit_in_bytes"), _number(v1, "memory.usage_in_bytes")),
    ):
        if bound and used is not None:
            total, free = min(total, bound), min(free, max(0, bound - used))
    if limit and limit < total:
        total, free = limit, max(0, min(free, limit - taken))
    return total, free, min(unused, free)


class CpuUse:
    """A meter of CPU usage: the whole machine's, or that of omdiscd's cgroup inside a PID namespace.

    It also counts processes that start and exit between two scans of /proc.
    """

    def __init__(self) -> None:
        self._whole = os.stat("/proc/self/ns/pid").st_ino == _INITIAL_PIDNS
        self._v2, self._v1 = own_cgroup(""), own_cgroup("cpuacct")
        self._last = self._seconds()
        self._at = time.monotonic()

    def _seconds(self) -> float:
        if self._whole:
            t = psutil.cpu_times()
            return float(t.user + t.nice + t.system)
        if (n := _number(self._v1, "cpuacct.usage")) is not None:
            return n / 1e9
        return (_number(self._v2, "cpu.stat", 1) or 0) / 1e6  # usage_usec N is the first line

    def sample(self) -> float:
        """Return the mean number of busy CPUs since the last call."""
        now, s = time.monotonic(), self._seconds()
        dt, used = now - self._at, s - self._last
        self._at, self._last = now, s
        return max(0.0, used / dt) if dt > 0 else 0.0


def speed() -> float:
    """Return the speed of one CPU relative to the reference CPU. It is measured once per boot and cached in the runtime directory."""
    cache = paths.RUN / "speed.json"
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        m = json.loads(cache.read_text())
        if m["boot"] == boot_id():
            return float(m["speed"])
    # Measure CPU time, which neither quotas nor other processes affect. Take the best round once a second confirms it, to exclude cold
    # caches.
    rounds = sorted(_work() for _ in range(2))
    while len(rounds) < 5 and rounds[1] > 1.03 * rounds[0]:
        rounds = sorted([*rounds, _work()])
    s = round(1 / (rounds[0] * _STANDARD), 2)
    with contextlib.suppress(OSError):  # not remembered: measured again at the next start
        cache.write_text(json.dumps({"boot": boot_id(), "speed": s}))
    return s


def patience() -> float:
    """Return this machine's timeout factor (:mod:`mig.timeouts`). It depends on CPU speed and quota, not on load."""
    return timeouts.by_slowness(1 / max(0.001, speed() * min(1.0, _granted())))


def _granted() -> float:
    """Return the tightest CPU quota of omdiscd's cgroups and their ancestors (including a container's root) in CPUs, or infinity."""
    least = math.inf
    for m in mounts.mounted():
        if m.kind == "cgroup2" or (m.kind == "cgroup" and "cpu" in m.options):
            top = Path(m.where)
            for controllers, group in cgroup.memberships():
                if ("cpu" in controllers) if m.kind == "cgroup" else not controllers:
                    ours = top / group.lstrip("/")
                    groups = [d for d in (ours, *ours.parents) if d.is_relative_to(top)]
                    least = min([least, *map(_quota, groups)])
    return least


def _quota(group: Path) -> float:
    quota = _number(group, "cpu.max") or _number(group, "cpu.cfs_quota_us")
    period = _number(group, "cpu.max", 1) or _number(group, "cpu.cfs_period_us")
    return quota / period if quota and period else math.inf


def _work() -> float:
    """Run one benchmark round of integer arithmetic, memory accesses and calls, and return its CPU seconds."""
    t = time.thread_time()
    table = list(range(4096))
    x = 12345
    for _ in range(60_000):
        x = (x * 1103515245 + 12345) & 0x7FFFFFFF
        table[x & 4095] ^= x
    sorted(table * 4)
    return time.thread_time() - t
