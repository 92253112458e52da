"""Obstacles to a move among open files: those that a guest could not reopen on another node."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator

from mig import kernel_files, paths
from mig.inspect.against.obstacle import Kind, Obstacle, named
from mig.inspect.snapshot import Member, OpenFile, TreeSnapshot
from mig.kernel.procfs import LONG_PATH

GHOST_LIMIT = 64 << 20
"""Maximum size in bytes of a deleted file that is copied in the images."""
SHM_GHOST_LIMIT = 4000 << 20
"""Maximum size in bytes of a deleted /dev/shm file in the images, just below the highest --ghost-limit of CRIU's RPC."""
SAFE_DEVICES = {os.makedev(1, n) for n in (3, 5, 7, 8, 9)}
"""The devices that are the same on every machine: null, zero, full, random and urandom."""
GPU_PATHS = ("/dev/nvidia", "/dev/dri/", "/dev/kfd", "/dev/accel/", "/dev/mali")
OF_A_PROCESS = re.compile(r"/proc/(\d+)(/| \(deleted\)$|$)")
SET_ID = stat.S_ISUID | stat.S_ISGID
_SPECIAL = {stat.S_IFCHR: "device node", stat.S_IFBLK: "device node", stat.S_IFLNK: "symbolic link", stat.S_IFSOCK: "socket file"}

KINDS = {
    "other-mount": Kind(
        "{who} has {what} open ({fd}) from a mount that is not part of its file tree any more, or from another mount namespace",
        "open the file again by its name, or start the program (and its redirections) inside",
        "CRIU finds files by mount and path, and this one has no path in the process's file tree.",
    ),
    "long-path": Kind(
        "{who} has an open file or a working directory whose path is longer than 4095 bytes",
        "move it when it has left that directory, or run it at home",
        "CRIU opens files by their paths, and the kernel accepts none that long.",
    ),
    "unreachable": Kind(
        "{who} uses {what}, which root cannot reach (as on NFS with root_squash), and {other}",
        "let others search the directories above it (chmod o+x), keep it on a local disk, or run the program at home",
        "CRIU repeats a denied call as the job's user, but only if all processes have the same user and groups, and no sandbox.",
    ),
    "ghost": Kind(
        "{who} uses the deleted file {what} ({fd}) of {other} MiB; up to 64 MiB of a deleted file travel along, 4000 MiB in /dev/shm",
        "let it close that file, or run it at home; if it is a program or library that was replaced, start it again",
        "Another node cannot open a deleted file by name, so its content has to travel with the process.",
    ),
    "shared-deleted": Kind(
        "{who} uses the deleted file {what} ({fd}), which {other} has open too and would not see what is written elsewhere",
        "let its output go to a pipe or to a file with a name (GNU parallel: -u, or --results DIR)",
        "Another node cannot open a deleted file by name: the guest would get a private copy.",
    ),
    "deleted-special": Kind(
        "{who} has the deleted {other} {what} open ({fd})",
        "let it close that descriptor, or run it at home",
        "Of deleted files only regular ones, directories and named pipes are created again on another node.",
    ),
    "path-descriptor": Kind(
        "{who} has opened {what} with O_PATH ({fd})",
        "let it close that descriptor, or run it at home",
        "CRIU cannot recreate such a descriptor of a pipe, socket, memfd or other object without a name.",
    ),
    "set-id": Kind(
        "{who} {what}, which is set-user-ID or set-group-ID",
        "let it close or leave that file, use a copy without these mode bits, or run it at home",
        "A restore runs as root, and neither executes such a program nor creates such a file for a user.",
    ),
    "working-directory": Kind(
        "{who} has {what} as its working directory, which exists only on this machine",
        "let it change to another directory, or run it at home",
        "Another node has its own /proc and /dev, and no process outside of the tree.",
    ),
    "proc-file": Kind(
        "{who} has {what} open ({fd}), a file of a process outside of its tree",
        "close it, or run it at home",
        "That process does not exist on other nodes, or has ended.",
    ),
    "kernel-file": Kind(
        "{who} has {what} open ({fd}), a file of this machine's kernel",
        "close it, or run it at home",
        "Settings, namespaces and files opened for writing belong to one kernel. Files that only report something can move, such as "
        "/proc/stat and a process's own /proc/self/maps.",
    ),
    "device": Kind(
        "{who} has the device {what} open ({fd})",
        "close the device, or run it at home",
        "A device belongs to one machine. Only null, zero, full, random and urandom are the same everywhere.",
    ),
    "gpu": Kind(
        "{who} uses the GPU device {what} ({fd})",
        "run it at home, or without the GPU",
        "The state inside a graphics processor cannot be saved.",
    ),
}


def ghost_limit(path: str) -> int:
    """Return the maximum size in bytes at which a deleted file with this path can be copied in the images."""
    return SHM_GHOST_LIMIT if path.startswith((paths.SHM, paths.CELL_SHM)) else GHOST_LIMIT


def opened(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield the obstacle, if any, that an open regular file or directory presents."""
    of_process = OF_A_PROCESS.match(f.target)
    is_deleted = f.target.endswith(" (deleted)")
    if scene.mounts is not None and f.mode and f.mnt_id not in scene.mounts:
        yield Obstacle("other-mount", m, f.target, fd=f.fd)
    elif of_process and int(of_process[1]) not in scene.pids:
        yield Obstacle("proc-file", m, f.target.removesuffix(" (deleted)"), fd=f.fd)
    elif f.own_memory and f.target == f"/proc/{m.pid}/{kernel_files.MEMORY}":
        return
    elif not f.target.startswith("/") or _is_this_machines(scene, f.target, f.flags):
        yield Obstacle("kernel-file", m, f.target, fd=f.fd)
    elif f.is_name_cache:
        return
    elif is_deleted and stat.S_ISREG(f.mode) and f.disk > ghost_limit(f.target):
        yield Obstacle("ghost", m, f.target.removesuffix(" (deleted)"), str(f.disk >> 20), f.fd)
    elif is_deleted and stat.S_ISREG(f.mode) and (others := scene.held.get(f.target) or scene.mapped.get(f.place)):
        yield Obstacle("shared-deleted", m, f.target.removesuffix(" (deleted)"), named(others), f.fd)


def deleted(m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for a deleted file that the destination would refuse to recreate (:mod:`mig.criu.validate`)."""
    name = f.target.removesuffix(" (deleted)")
    if name == f.target or name.startswith(("/proc/", "/dev/pts/")):
        return
    if kind := _SPECIAL.get(stat.S_IFMT(f.mode)):
        yield Obstacle("deleted-special", m, name, kind, f.fd)
    elif f.mode & SET_ID:
        yield Obstacle("set-id", m, f"has the deleted file {name} open")


def of_process(scene: TreeSnapshot, m: Member) -> Iterator[Obstacle]:
    """Yield the obstacles among a process's executable, working directory and mapped deleted files."""
    cwd = m.cwd.removesuffix(" (deleted)")
    if _is_this_machines(scene, m.cwd, 0):
        yield Obstacle("working-directory", m, cwd)
    if m.cwd == LONG_PATH or any(f.target == LONG_PATH for f in m.files):
        yield Obstacle("long-path", m)
    if m.cwd_set_id:
        yield Obstacle("set-id", m, f"works in the deleted directory {cwd}")
    if m.exe_set_id:
        yield Obstacle("set-id", m, f"executes {m.exe}")
    yield from (Obstacle("set-id", m, f"maps the deleted file {v.path.removesuffix(' (deleted)')}") for v in m.mappings if v.set_id)


def _is_this_machines(scene: TreeSnapshot, path: str, flags: int) -> bool:
    if path.startswith("/proc/"):
        return not kernel_files.can_reopen(path, flags, scene.pids)
    return path.startswith("/dev/") and path.split("/")[2] not in ("shm", "pts")


def device(m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for an open non-terminal device, unless it is the same on every machine."""
    if not stat.S_ISCHR(f.mode) or f.rdev not in SAFE_DEVICES:
        yield Obstacle("gpu" if f.target.startswith(GPU_PATHS) else "device", m, f.target, fd=f.fd)
