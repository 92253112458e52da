"""Set up the mounts of a cell.

On a host the root is home's tree, with a local /proc, /dev and /.cell. At home only /proc and, for a terminal, /dev/pts are replaced.
All mounts are in the cell's mount namespace, so they vanish with its last process.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Sequence
from pathlib import Path

from mig import paths
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.kernel import libc, syscalls
from mig.sandbox.mount_table import MASKED

KDAT = "/run/criu.kdat"
"""CRIU's cache of kernel features. Without it each restore probes the kernel again (22 ms)."""

TOOLBOX = "/.cell"
"""The cell's private directory on a host, which home's file server hides from listings.

It contains ``criu/``, ``cg/`` (the guest's cgroup), ``tmp/``, ``dev/`` (home's /dev) and ``shm/`` (:mod:`mig.criu.unlinked`).
"""

FILES = f"{TOOLBOX}/files"
"""Where the cell of a guest with a view has the mount of home's files."""

_NODES = (("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0))
_LINKS = (
    ("ptmx", "pts/ptmx"),
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
)
_MAX_DEVICES = 4096
_READ_ONLY = ("sys", "irq", "bus", "fs", "driver")
_DEVPTS = "newinstance,ptmxmode=0666,mode=620,gid=5"


def mount_all(spec: CellSpec, guest_cgroup: Path) -> str:
    """Create all mounts of the cell and return its future root (``""`` at home). The caller is PID 1, in a new mount namespace."""
    libc.mount("none", "/", None, libc.MS_REC | libc.MS_SLAVE)  # at home the guest gets what is mounted later
    if spec.mode == "home":
        libc.mount("proc", "/proc", "proc")
        _homes_boot_id("/proc", spec)
        if has_own_terminals(spec):
            # an instance of its own: only there a terminal can have the number that the real one has outside
            libc.mount("devpts", "/dev/pts", "devpts", 0, _DEVPTS)
        return ""
    root = mount_remote(spec, guest_cgroup)
    libc.mount("proc", "/proc", "proc")  # pid 1 works with the cell's processes before the root changes
    return root


def mount_remote(spec: CellSpec, guest_cgroup: Path, proc: Path | None = None) -> str:
    """Create the mounts below a cell's future root on a host, and return that. A caller outside its PID namespace brings ``proc``."""
    root = spec.root
    if not os.path.ismount(root):
        raise CellError("mounts", f"{root} is not a mount point: home's files are not there")
    if spec.facts.has_view:
        root = _empty_root(spec.work / "empty")
    shm = _homes_shm(root)
    libc.mount(proc or "proc", root + "/proc", "proc", libc.MS_MOVE if proc else 0)
    if any(e.x11 for e in spec.facts.externals):
        _no_segments(root + "/proc")
    harden(root + "/proc")
    _homes_boot_id(root + "/proc", spec)
    _toolbox(root + TOOLBOX, spec.criu_dir, guest_cgroup)
    _devices(root + "/dev", root + TOOLBOX, spec.devices)
    if spec.facts.has_view:
        os.mkdir(root + FILES)
        libc.mount(spec.root, root + FILES, None, libc.MS_BIND)
    os.mkdir(root + paths.CELL_SHM, 0o700)
    if shm is not None:
        libc.mount(f"/proc/self/fd/{shm}", root + "/dev/shm", None, libc.MS_BIND)
        os.close(shm)
    if os.path.exists(KDAT):  # CRIU makes it only where /run is a tmpfs
        libc.mount(KDAT, root + KDAT, None, libc.MS_BIND)
    return root


def has_own_terminals(spec: CellSpec) -> bool:
    """Return whether a cell at home needs a devpts instance of its own."""
    return bool(spec.terminals) or spec.facts.terminals != 0


def _empty_root(at: Path) -> str:
    """Create the root in which CRIU works for a guest with a view. The guest's user may control the view, so that must not be the root."""
    at.mkdir()
    libc.mount("tmpfs", at, "tmpfs", libc.MS_NOSUID | libc.MS_NODEV, "mode=755")
    for name in ("/proc", "/dev", "/run", TOOLBOX):
        os.mkdir(f"{at}{name}")
    Path(f"{at}{KDAT}").touch()
    return str(at)


def enter(root: str) -> None:
    """Make ``root`` the root of every process in this mount namespace, including the CRIU worker, and detach the node's own tree.

    pivot_root changes a process's root and working directory only if they are the old root.
    """
    os.chdir(root)
    libc.pivot_root(".", f".{TOOLBOX}/old")
    os.chdir("/")
    libc.umount2(TOOLBOX + "/old", libc.MNT_DETACH)
    os.rmdir(TOOLBOX + "/old")


def _devices(dev: str, toolbox: str, homes: Sequence[str]) -> None:
    log = _system_log(dev)
    homes = [name for name in homes[:_MAX_DEVICES] if "/" not in name]
    if homes or log.startswith(TOOLBOX):
        _bind_homes_devices(dev, toolbox)
    libc.mount("tmpfs", dev, "tmpfs", libc.MS_NOSUID, "mode=755")
    if log:
        os.symlink(log, f"{dev}/log")
    for name, major, minor in _NODES:
        os.mknod(f"{dev}/{name}", stat.S_IFCHR | 0o666, os.makedev(major, minor))
        os.chmod(f"{dev}/{name}", 0o666)  # mknod's mode goes through the umask
    for name, target in _LINKS:
        os.symlink(target, f"{dev}/{name}")
    os.mkdir(dev + "/pts")
    os.mkdir(dev + "/shm")
    libc.mount("devpts", dev + "/pts", "devpts", libc.MS_NOSUID | libc.MS_NOEXEC, _DEVPTS)
    for name in homes:
        with contextlib.suppress(FileExistsError):
            os.symlink(f"{TOOLBOX}/dev/{name}", f"{dev}/{name}")


def _bind_homes_devices(dev: str, toolbox: str) -> None:
    """Keep home's /dev reachable below the toolbox. Its mount has ``nodev``, so only the file server sees an open there."""
    os.mkdir(f"{toolbox}/dev")
    libc.mount(dev, f"{toolbox}/dev", None, libc.MS_BIND)


def _homes_shm(root: str) -> int | None:
    """Return a descriptor of home's /dev/shm, or None if home has none.

    Call this before anything is mounted below ``root``, so that no symlink of home's can lead to a directory of this node.
    """
    top = os.open(root, os.O_PATH | os.O_CLOEXEC)
    try:
        return syscalls.open_in_root(top, "/dev/shm", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    finally:
        os.close(top)


def _system_log(dev: str) -> str:
    """Return the symlink target for ``/dev/log`` that leads to home's syslog socket, or "" if there is none."""
    try:
        if stat.S_ISLNK(os.lstat(f"{dev}/log").st_mode):
            return os.readlink(f"{dev}/log")  # systemd has its socket below /run
    except OSError:
        return ""
    return f"{TOOLBOX}/dev/log"


def _no_segments(proc: str) -> None:
    """Disable System V shared memory in a cell whose guest was offered MIT-SHM by its X server at home.

    The guest would send the ID of a segment in the cell, and the server would access the segment with that ID at home. Toolkits fall
    back to sending images over the connection when ``shmget`` fails.
    """
    Path(f"{proc}/sys/kernel/shmmni").write_text("0")


def _homes_boot_id(proc: str, spec: CellSpec) -> None:
    """Mount home's boot ID over this node's, because some lock files (Qt's QLockFile) count as stale if their boot ID differs."""
    file = spec.work / "boot_id"
    file.write_text(f"{spec.facts.boot}\n")
    file.chmod(0o444)
    libc.mount(file, f"{proc}/sys/kernel/random/boot_id", None, libc.MS_BIND)


def harden(proc: str) -> None:
    """Mask the /proc entries through which root could harm this node. CRIU opens guest files as root, and home's symlinks may lead
    anywhere.
    """
    for name in MASKED:
        if os.path.exists(f"{proc}/{name}"):
            libc.mount("/dev/null", f"{proc}/{name}", None, libc.MS_BIND)
    for name in _READ_ONLY:
        if os.path.exists(f"{proc}/{name}"):
            libc.mount(f"{proc}/{name}", f"{proc}/{name}", None, libc.MS_BIND | libc.MS_REC)
            libc.mount("none", f"{proc}/{name}", None, libc.MS_BIND | libc.MS_REMOUNT | libc.MS_RDONLY | libc.MS_NOSUID)


def _toolbox(at: str, criu_dir: Path, guest_cgroup: Path) -> None:
    """Mount what a dump inside the cell needs and home's tree may lack: CRIU with its libraries, the guest's cgroup, a scratch
    directory.
    """
    libc.mount("tmpfs", at, "tmpfs", libc.MS_NOSUID | libc.MS_NODEV, "mode=711")
    for name in ("criu", "cg", "tmp", "old"):
        os.mkdir(f"{at}/{name}")
    libc.mount(criu_dir, f"{at}/criu", None, libc.MS_BIND | libc.MS_REC)
    # CRIU takes any directory with the files of a v2 cgroup for one
    libc.mount(guest_cgroup, f"{at}/cg", None, libc.MS_BIND)
