"""What is mounted where, in our mount namespace: /proc/self/mounts, whose names are bytes."""

from __future__ import annotations

import os
import re
from pathlib import Path

from mig.records import record


@record(frozen=True)
class Mount:
    """One line."""

    where: str
    kind: str
    options: frozenset[str]


def unescape(name: bytes) -> str:
    r"""A name as it is: the kernel writes blanks, tabs, line ends and backslashes as ``\040`` and so on."""
    return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda m: bytes([int(m[1], 8)]), name))


def parse(data: bytes) -> list[Mount]:
    """The lines of /proc/PID/mounts, in their order: what was mounted last is on top."""
    fields = (line.split(b" ") for line in data.split(b"\n"))
    return [Mount(unescape(f[1]), os.fsdecode(f[2]), frozenset(os.fsdecode(f[3]).split(","))) for f in fields if len(f) > 3]


def parse_info(data: bytes) -> list[tuple[int, Mount]]:
    """The lines of /proc/PID/mountinfo: the id of each mount, and the mount."""
    fields = (line.split(b" ") for line in data.split(b"\n") if line)
    return [(int(f[0]), Mount(unescape(f[4]), os.fsdecode(f[f.index(b"-") + 1]), frozenset(os.fsdecode(f[5]).split(",")))) for f in fields]


def device(pid: int, where: str) -> int:
    """The device number of the file system that ``pid`` has at ``where``; 0 when nothing is mounted just there, or nobody may know.

    No file system is asked, so that a silent file server holds nobody up.
    """
    try:
        lines = Path(f"/proc/{pid}/mountinfo").read_bytes().split(b"\n")
    except OSError:
        return 0
    found = [f[2] for line in lines if len(f := line.split(b" ")) > 4 and unescape(f[4]) == where]
    return os.makedev(*map(int, found[-1].split(b":"))) if found else 0


def mounted() -> list[Mount]:
    """Everything that is mounted now."""
    return parse(Path("/proc/self/mounts").read_bytes())


def v1_cpu() -> Mount | None:
    """Where the cpu controller of cgroup v1 is mounted; None on a unified system."""
    return next((m for m in mounted() if m.kind == "cgroup" and "cpu" in m.options), None)
