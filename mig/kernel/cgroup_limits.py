"""Read the hard cgroup limits (v1 or v2) that apply to a process, and write them to another group."""

from __future__ import annotations

import errno
from pathlib import Path

from mig.kernel import cgroup, hierarchies, procfs
from mig.kernel.hierarchies import Membership
from mig.model import Mapped
from mig.records import record

_V1_UNLIMITED = 1 << 62
"""v1 shows no memory limit as a number just below 2**63."""
_PERIOD_US, _LEAST_QUOTA_US = 100_000, 1000


@record(frozen=True)
class Limits(Mapped):
    """The strictest limits of a group and its ancestors. 0 means unlimited."""

    memory: int = 0
    """The memory limit in bytes."""
    swap: int = 0
    """Bytes that may be swapped out on top of ``memory``; here 0 means no swap."""
    pids: int = 0
    cpus: float = 0.0

    @property
    def controllers(self) -> list[str]:
        """The cgroup controllers that are needed to enforce these limits."""
        return [name for name, value in (("memory", self.memory), ("pids", self.pids), ("cpu", self.cpus)) if value]


def read(groups: list[Membership]) -> Limits:
    """Return the limits that apply in these groups, excluding those of the node as a whole."""

    def places(controller: str) -> list[Path]:
        found = hierarchies.find(groups, controller) or hierarchies.find(groups)
        return [p for p in found.upwards() if p != cgroup.work_group()] if found else []

    def least(controller: str, *names: str) -> int | None:
        return min((n for p in places(controller) for name in names if (n := _number(p / name)) is not None), default=None)

    memory, swap = least("memory", "memory.max", "memory.limit_in_bytes") or 0, 0
    if memory:
        both = least("memory", "memory.memsw.limit_in_bytes")
        allowed = least("memory", "memory.swap.max") if both is None else max(0, both - memory)
        swap = _swap_total() if allowed is None else min(allowed, _swap_total())
    cpus = min((c for p in places("cpu") if (c := _cpus(p))), default=0.0)
    return Limits(memory, swap, least("pids", "pids.max") or 0, cpus)


def write(group: Path, controller: str, limits: Limits) -> None:
    """Set one controller's limit in a group of v1 or v2, or lift it.  Raises ``OSError``."""
    v2 = (group / "cgroup.controllers").exists()
    if controller == "pids":
        (group / "pids.max").write_text(str(limits.pids or "max"))
    elif controller == "cpu":
        _write_cpu(group, max(_LEAST_QUOTA_US, round(limits.cpus * _PERIOD_US)) if limits.cpus else 0, v2=v2)
    else:
        # swap that this machine lacks is granted as memory: a move must not get a process killed that was within its limits
        swap = min(limits.swap, _swap_total())
        memory = limits.memory + limits.swap - swap
        if v2:
            if (group / "memory.swap.max").exists():
                (group / "memory.swap.max").write_text(str(swap if memory else "max"))
            (group / "memory.max").write_text(str(memory or "max"))
        else:
            both = group / "memory.memsw.limit_in_bytes"
            if both.exists():
                both.write_text("-1")  # it may never be below the other
            (group / "memory.limit_in_bytes").write_text(str(memory or -1))
            if memory and both.exists():
                both.write_text(str(memory + swap))


def _write_cpu(group: Path, quota: int, *, v2: bool) -> None:
    if v2:
        (group / "cpu.max").write_text(f"{quota or 'max'} {_PERIOD_US}")
        return
    try:
        (group / "cpu.cfs_quota_us").write_text(str(quota or -1))
    except OSError as e:
        if e.errno != errno.EINVAL:
            raise
        (group / "cpu.cfs_quota_us").write_text("-1")  # v1 refuses more than an ancestor has, whose quota then holds


def _words(file: Path) -> list[str]:
    try:
        return procfs.read(file).decode().split()
    except FileNotFoundError:
        return []  # the controller is not enabled there


def _number(file: Path) -> int | None:
    words = _words(file)
    return int(words[0]) if words and words[0].isdigit() and int(words[0]) < _V1_UNLIMITED else None


def _cpus(group: Path) -> float:
    words = _words(group / "cpu.max") or _words(group / "cpu.cfs_quota_us") + _words(group / "cpu.cfs_period_us")
    return int(words[0]) / int(words[1]) if len(words) == 2 and words[0].isdigit() else 0.0


def _swap_total() -> int:
    lines = Path("/proc/meminfo").read_text().splitlines()
    return next((int(line.split()[1]) << 10 for line in lines if line.startswith("SwapTotal:")), 0)
