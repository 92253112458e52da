"""A lab's cgroups, with a CPU quota for each node: through cgroup v2 if it has the cpu controller, else through v1.

With v1, the quota covers the node's init and all that it starts (:data:`WORK`), but not omdiscd and its helpers (:data:`HELPERS`).
Those have a group with a weight, as under systemd, whereas a quota throttles everybody alike: with 25 busy processes on half a CPU, a move
of 9 MiB took 4 to 15 s under the quota, for 0.2 s of CPU time. With v2, the quota covers the whole node.

The period is 10 ms, not the kernel's 100. A throttled node then stalls for a few milliseconds at a time, like a slower machine, instead
of for longer than a whole migration.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from mig.kernel import cgroup, fuse_abort, mounts
from omtools.moslab.lab import Lab, Node

PERIOD_US = 10_000
WORK = "work"
"""Name of the child of a node's v1 cgroup that carries the quota."""
HELPERS, _HELPERS_SHARES = "helpers", 3 * 1024
"""Name and weight of its sibling for omdiscd and its helpers. However many they are, the node's work keeps a quarter of its CPU time."""
_HOMEFS = re.compile(rb"^\d+ \d+ 0:(\d+) .* - fuse\.homefs ", re.MULTILINE)
_LAUNCH = "launch"
"""Leaf for the processes of ``moslab up`` itself: v2 allows members beside limited groups in leaves only."""


def v1_cpu() -> Path | None:
    """Return the mount point of the v1 cpu controller, or None on a unified system."""
    found = mounts.v1_cpu()
    return Path(found.where) if found else None


def v1_controllers(mount: Path) -> str:
    """Return the options with which the v1 hierarchy at ``mount`` can be mounted again: ``cpu``, or ``cpu,cpuacct`` if they are
    co-mounted.
    """
    options = next((m.options for m in mounts.mounted() if m.where == str(mount)), frozenset({"cpu"}))
    return ",".join(o for o in ("cpu", "cpuacct") if o in options)


def create(lab: Lab) -> str:
    """Create the lab's cgroups and set the quotas. Return "" on success, or the reason why there are no quotas.

    On a unified system the cpu controller may not be delegable, as in a container with processes in its root group (``EBUSY``).
    """
    v1 = v1_cpu()
    lab.cgroup.create()
    cgroup.Cgroup(lab.cgroup.path / _LAUNCH).create()
    for node in lab.nodes:
        lab.node_cgroup(node).create()
    if v1 is None:
        try:
            for group in (cgroup.root(), lab.cgroup.path):
                (group / "cgroup.subtree_control").write_text("+cpu")
        except OSError as e:
            return f"the cpu controller cannot be enabled in {e.filename}: {e.strerror}"
    for node in lab.nodes:
        quota = max(1000, round(node.quota * PERIOD_US))
        if v1 is None:
            (lab.node_cgroup(node).path / "cpu.max").write_text(f"{quota} {PERIOD_US}")
        else:
            group = v1 / f"moslab-{lab.name}" / node.name / WORK
            group.mkdir(parents=True, exist_ok=True)
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota))
            (helpers := group.with_name(HELPERS)).mkdir(exist_ok=True)
            (helpers / "cpu.shares").write_text(str(_HELPERS_SHARES))
    return ""


def join_launch(lab: Lab) -> None:
    """Move the calling process into the lab's cgroup, so that ``down`` finds everything that it starts, even after a crash."""
    cgroup.Cgroup(lab.cgroup.path / _LAUNCH).add(os.getpid())


def join_node(lab: Lab, node: Node) -> None:
    """Move the caller into the node's groups."""
    lab.node_cgroup(node).add(os.getpid())
    v1 = v1_cpu()
    if v1 is not None:
        (v1 / f"moslab-{lab.name}" / node.name / "cgroup.procs").write_text(str(os.getpid()))


def _kill(group: cgroup.Cgroup) -> None:
    """Kill all processes in ``group``, aborting their homefs mounts if they do not die.

    A keeper blocked on home's files survives SIGKILL if the process that would abort its mount is killed too, because the shared kernel
    keeps running.
    """
    try:
        group.kill(1.0)
    except TimeoutError:
        for below in group.subtree():
            for tid in map(int, (below / "cgroup.threads").read_text().split()):
                with contextlib.suppress(OSError):  # it has ended
                    _abort_mounts(tid)
        group.kill()


def _abort_mounts(tid: int) -> None:
    """Abort the homefs mounts of a thread. Its root may be one of them, so no path through that is used."""
    fuse_abort.abort_held(tid)
    for minor in set(_HOMEFS.findall(Path(f"/proc/{tid}/mountinfo").read_bytes())):
        with open(mounts.open_in("fusectl", f"{int(minor)}/abort", os.O_WRONLY), "w") as abort:
            abort.write("1")


def kill_node(lab: Lab, node: Node) -> None:
    """Kill all of a node's processes and wait until they are gone. Remove the cgroups that they created, but keep the node's own."""
    group = lab.node_cgroup(node)
    _kill(group)
    for below in group.path.iterdir():
        if below.is_dir():
            cgroup.Cgroup(below).remove()


def remove(lab: Lab) -> None:
    """Kill all of the lab's processes, and remove its cgroups in both hierarchies if they exist."""
    if lab.cgroup.exists():
        _kill(lab.cgroup)
        lab.cgroup.remove()
    v1 = v1_cpu()
    if v1 is not None:
        cgroup.Cgroup(v1 / f"moslab-{lab.name}").remove()
