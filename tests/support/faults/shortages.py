"""Ways in which a node of a lab is ill, each for as long as a ``with`` block lasts.  Nothing outside of the lab is touched."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import stat
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from mig.kernel import procfs
from tests.cluster.conftest import LabUnderTest
from tests.support.faults.helpers import helpers, idle
from tests.support.lab.memory_limits import outside

STATE = "/var/lib/mig"
Illness = Callable[[LabUnderTest, str], contextlib.AbstractContextManager[None]]


def _servants(lab: LabUnderTest, node: str) -> set[int]:
    """omdiscd, its fork server, and all helpers. Idle ones are killed, so that a move needs new processes."""
    for pid in idle(lab, node):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    daemon = outside(lab, node, lab.daemon_pid(node))
    return {daemon, *procfs.children(daemon), *(h.pid for h in helpers(lab) if h.node == node)}


@contextlib.contextmanager
def no_descriptors(lab: LabUnderTest, node: str, but: int = 0) -> Iterator[None]:
    """omdiscd, agents and keepers can open nothing, ``but`` so many."""
    ours = [h.pid for h in helpers(lab) if h.node == node and h.kind in ("mig.agent.main", "mig.cell.keeper")]
    before = {}
    for pid in (outside(lab, node, lab.daemon_pid(node)), *ours):
        with contextlib.suppress(ProcessLookupError):
            before[pid] = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            used = set(map(int, os.listdir(f"/proc/{pid}/fd")))
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (sorted(set(range(len(used) + but + 1)) - used)[but], before[pid][1]))
    try:
        yield
    finally:
        for pid, limits in before.items():
            with contextlib.suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


@contextlib.contextmanager
def no_pids(lab: LabUnderTest, node: str) -> Iterator[None]:
    """omdiscd and its helpers can start no process or thread."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    v1 = next((Path(m[1]) for m in mounts if m[2] == "cgroup" and "pids" in m[3].split(",")), None)
    if v1 is None:
        for above in (lab.lab.cgroup.path.parent, lab.lab.cgroup.path):
            (above / "cgroup.subtree_control").write_text("+pids")
        group = lab.lab.node_cgroup(lab.lab.node(node)).path
    else:
        own = next(line.rpartition(":/")[2] for line in Path("/proc/self/cgroup").read_text().splitlines() if ":pids:" in line)
        group = v1 / own / f"mig-test-{lab.name}"
        group.mkdir()
    try:
        if v1 is not None:
            _join(group, _servants(lab, node))
        (group / "pids.max").write_text("0")
        yield
    finally:
        (group / "pids.max").write_text("max")
        if v1 is not None:
            while members := (group / "cgroup.procs").read_text().split():
                _join(group.parent, set(map(int, members)))
            group.rmdir()


def _join(group: Path, pids: set[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))


@contextlib.contextmanager
def full_run(lab: LabUnderTest, node: str) -> Iterator[None]:
    """No room in /run, which has journals and logs."""
    v = os.statvfs(lab.path(node, "/run"))
    used, size = (v.f_blocks - v.f_bfree) * v.f_frsize, v.f_blocks * v.f_frsize
    remount = "mount --options-mode ignore -o remount,nosuid,nodev,size={} /run"
    lab.run(node, f"{remount.format(used + (8 << 20))} && ! cat /dev/zero > /run/full", check=True)
    try:
        yield
    finally:
        lab.run(node, f"rm /run/full; {remount.format(size)}", check=True)


@contextlib.contextmanager
def read_only(lab: LabUnderTest, node: str) -> Iterator[None]:
    """Not even root may write where checkpoints lie."""
    lab.run(node, f"mount --bind -o ro {STATE} {STATE}", check=True)
    try:
        yield
    finally:
        lab.run(node, f"umount -l {STATE}", check=True)


@contextlib.contextmanager
def own_disk(lab: LabUnderTest, node: str, image: Path, place: str = f"{STATE}/checkpoints") -> Iterator[Path]:
    """Mount an ext4 of 300 MB in this file at ``place``; yields that, as the machine reaches it."""
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", image, "300M"], check=True, capture_output=True)
    device = subprocess.run(["losetup", "--find", "--show", image], check=True, capture_output=True, text=True).stdout.strip()
    try:
        os.mknod(lab.path(node, "/dev/own"), stat.S_IFBLK | 0o600, os.stat(device).st_rdev)
        lab.run(node, f"mkdir -p {place} && mount /dev/own {place} && rm /dev/own && rmdir {place}/lost+found", check=True)
        assert lab.path(node, place).stat().st_dev == os.stat(device).st_rdev
        yield lab.path(node, place)
    finally:
        lab.run(node, f"umount -l {place}")
        subprocess.run(["losetup", "--detach", device], check=True)


@contextlib.contextmanager
def stalled(disk: Path) -> Iterator[None]:
    """Each write to an :func:`own_disk` waits."""
    subprocess.run(["fsfreeze", "--freeze", disk], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)
