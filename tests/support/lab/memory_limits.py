"""Memory limits for a lab node's daemon and helpers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from mig.kernel import procfs


def outside(lab: Any, node: str, pid: int) -> int:
    """The pid, as the machine sees it, of a process of a node."""
    net = os.readlink(f"/proc/{lab.lab.pid_file(lab.lab.node(node)).read_text().strip()}/ns/net")
    for p in map(int, filter(str.isdigit, os.listdir("/proc"))):
        try:
            if procfs.status(p).nspid[-1] == pid and os.readlink(f"/proc/{p}/ns/net") == net:
                return p
        except (FileNotFoundError, ProcessLookupError):
            continue  # it ended just now
    raise AssertionError(f"no process {pid} of {node}")


@contextmanager
def memory_limit(lab: Any, node: str, size: int) -> Iterator[None]:
    """The node's omdiscd with its nursery, and all that they start from now on, together get so many bytes of memory, and no swap."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    v1 = next((m[1] for m in mounts if m[2] == "cgroup" and "memory" in m[3].split(",")), "")
    if not v1:
        for group in (lab.lab.cgroup.path.parent, lab.lab.cgroup.path):
            (group / "cgroup.subtree_control").write_text("+memory")
        limit = lab.lab.node_cgroup(lab.lab.node(node)).path / "memory.max"
        limit.write_text(str(size + int(limit.with_name("memory.current").read_text())))
        swap = limit.with_name("memory.swap.max")
        if swap.exists():  # as this kernel can swap
            swap.write_text("0")
        yield
        if swap.exists():
            swap.write_text("max")
        limit.write_text("max")
        return
    group = Path(v1) / f"mig-test-{os.getpid()}"
    group.mkdir()
    daemon = outside(lab, node, lab.daemon_pid(node))
    try:
        (group / "memory.limit_in_bytes").write_text(str(size))
        (group / "memory.swappiness").write_text("0")
        (group / "cgroup.procs").write_text(str(daemon))
        for child in procfs.children(daemon):  # none is new from here on: what omdiscd starts now is in the group already
            (group / "cgroup.procs").write_text(str(child))
        yield
    finally:
        while members := (group / "cgroup.procs").read_text().split():
            for p in members:
                try:
                    (Path(v1) / "cgroup.procs").write_text(p)
                except ProcessLookupError:
                    continue  # it ended just now
        group.rmdir()
