"""Launching a node: namespaces, its own writable overlay of the machine's root, /dev, /run, and pid 1.

The child that becomes the node's pid 1 is forked by ``moslab`` itself and execs :mod:`omtools.moslab.init` once the node's tree is its
root; it reports on a pipe that the exec closes.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import stat
import sys
import time
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import omtools
from mig import config_sources, paths
from mig.errors import MigError
from mig.kernel import fullio, libc, uts
from mig.kernel.fullio import write_all
from omtools.moslab import init, limits
from omtools.moslab.lab import Lab, Node

CONFIG = "/etc/mig/omdiscd.toml"
KEY = "/etc/mig/cluster.key"
DEVICES = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0), "fuse": (10, 229)}
TUN = (10, 200)
BOOT_ID = "/proc/sys/kernel/random/boot_id"
OWN_SETTINGS = "net", "fs/mqueue", "kernel/*name", "kernel/ns_last_pid", "kernel/sem*", "kernel/msg*", "kernel/shm*", "kernel/auto_msgmni"
"""Patterns for the entries below /proc/sys that are per namespace."""
NAMESPACES = libc.CLONE_NEWNS | libc.CLONE_NEWUTS | libc.CLONE_NEWIPC | libc.CLONE_NEWPID | libc.CLONE_NEWNET | libc.CLONE_NEWCGROUP
UPTIME_DAYS = 10
"""Initial uptime of n1 in a new lab, in days; n2 gets twice as much, and so on."""
BOOT_S = 15
"""Initial uptime in seconds of a node that is rebooted."""


@dataclass
class Disk:
    """The configuration and cluster key that are written to a new node's disk."""

    config: str
    key: bytes


class Launch:
    """A node that is booting. Several may boot concurrently."""

    def __init__(self, lab: Lab, node: Node, disk: Disk | None) -> None:
        """Start booting ``node`` from a new ``disk``, or from its existing one if that is None."""
        self.node = node
        self._pid_file = lab.pid_file(node)
        reading, writing = os.pipe()
        self._launcher = os.fork()
        if self._launcher == 0:
            os.close(reading)
            _launcher(lab, node, disk, writing)
        os.close(writing)
        self._report = os.fdopen(reading)

    def pid(self) -> int:
        """Wait until the node's namespaces exist, and return the machine's PID of its init. Raises :class:`MigError`. Call once."""
        line = self._report.readline()
        os.waitpid(self._launcher, 0)
        if not line.startswith("pid "):
            raise MigError(f"{self.node.name} cannot be started: {line.strip() or 'its launcher was killed'}")
        # written here: the launcher shares the node's mount namespace, where this path ends as soon as pid 1 changes the root
        self._pid_file.write_text(line[4:].strip())
        return int(line[4:])

    def wait(self) -> None:
        """Wait until the node's init serves requests. Raises :class:`MigError`. Call once, after :meth:`pid`."""
        with self._report as f:
            failure = f.read().strip()
        if failure:
            raise MigError(f"{self.node.name} cannot be started: {failure}")


def _launcher(lab: Lab, node: Node, disk: Disk | None, report: int) -> NoReturn:
    """Join the node's cgroups, create its namespaces, fork its init and exit. Runs in a child of ``moslab``."""
    try:
        limits.join_node(lab, node)
        directory = lab.node_directory(node)
        directory.mkdir(exist_ok=True)
        lab.socket(node).unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listener.bind(str(lab.socket(node)))
        listener.listen(64)
        libc.unshare(NAMESPACES)
        _set_uptime(BOOT_S if disk is None else node.index * UPTIME_DAYS * 86400)
        pid = os.fork()
        if pid:
            write_all(report, f"pid {pid}\n".encode())
            os._exit(0)
        os.setsid()
        uts.set_names(node.name, f"{node.name}-domain")
        if disk is not None:
            _hide(lab.hidden, directory / "upper")
        inherited = {name for name in os.listdir("/tmp") if f"/tmp/{name}" not in lab.hidden}
        _make_tree(lab, node, directory)
        if disk is None:
            _empty_tmp(inherited)
        if limits.v1_cpu() is not None:
            Path(init.CPU_WORK, "cgroup.procs").write_text("0")
        _write_files(lab, node, disk)
        _become_init(listener, report)
    except BaseException as e:
        write_all(report, f"{type(e).__name__}: {e}\n".encode())
    finally:
        os._exit(1)


def _set_uptime(seconds: int) -> None:
    """Give our next child monotonic and boot clocks that start at ``seconds``.  Without time namespaces it keeps the machine's."""
    offsets = Path("/proc/self/timens_offsets")
    if not offsets.exists():
        return
    ours = {name: int(s) for name, s, _ in map(str.split, offsets.read_text().splitlines())}  # offsets count from the initial namespace
    clocks = {"monotonic": time.CLOCK_MONOTONIC, "boottime": time.CLOCK_BOOTTIME}
    libc.unshare(libc.CLONE_NEWTIME)
    offsets.write_text("".join(f"{name} {seconds + ours[name] - int(time.clock_gettime(c))} 0\n" for name, c in clocks.items()))


def _empty_tmp(inherited: set[str]) -> None:
    """Remove what the node has put into /tmp, as a boot does.  What it ``inherited`` from the machine stays: the project may lie there."""
    needed = {d for p in _project_directories() for d in (p, *p.parents)}
    for path in Path("/tmp").iterdir():
        if path.name in inherited or path in needed:
            continue
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def _hide(paths: list[str], upper: Path) -> None:
    """Hide ``paths`` with whiteouts in a new overlay, which is faster than deleting them. Paths that the node needs are kept."""
    needed = {d for p in _project_directories() for d in (p, *p.parents)}
    hidden = {Path(p).parent.resolve() / Path(p).name for p in paths if os.path.lexists(p)} - needed
    for path in (p for p in hidden if hidden.isdisjoint(p.parents)):
        for directory in reversed(path.parents):
            if not (copy := upper / directory.relative_to("/")).exists():
                copy.mkdir()
                st = directory.stat()
                os.chown(copy, st.st_uid, st.st_gid)
                copy.chmod(stat.S_IMODE(st.st_mode))
        os.mknod(upper / path.relative_to("/"), stat.S_IFCHR, 0)


def _make_tree(lab: Lab, node: Node, directory: Path) -> None:
    """Mount the node's file systems and make them the root."""
    libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
    root = directory / "root"
    for d in ("upper", "work", "root"):
        (directory / d).mkdir(exist_ok=True)
    # xino: inodes keep their numbers over a boot, as on a disk
    libc.mount("overlay", root, "overlay", 0, f"lowerdir=/,upperdir={directory}/upper,workdir={directory}/work,xino=on")
    for path in _outside_rootfs():
        (root / path.relative_to("/")).mkdir(parents=True, exist_ok=True)
        libc.mount(path, root / path.relative_to("/"), None, libc.MS_BIND)
    libc.mount("proc", root / "proc", "proc", libc.MS_NOSUID | libc.MS_NODEV | libc.MS_NOEXEC)
    _protect_sysctls(root / "proc/sys")
    libc.mount("sysfs", root / "sys", "sysfs", libc.MS_NOSUID | libc.MS_NODEV | libc.MS_NOEXEC)
    _mount_cgroups(root / "sys/fs/cgroup")
    if (root / "sys/fs/fuse/connections").is_dir():
        libc.mount("fusectl", root / "sys/fs/fuse/connections", "fusectl")
    _make_dev(root / "dev")
    libc.mount("tmpfs", root / "run", "tmpfs", libc.MS_NOSUID | libc.MS_NODEV, "mode=755")
    # each start of a node is a boot of its own: what asks for the boot id must see another one after a power loss
    boot_id = root / "run/moslab/boot_id"
    boot_id.parent.mkdir()
    boot_id.write_text(f"{uuid.uuid4()}\n")
    boot_id.chmod(0o444)
    libc.mount(boot_id, f"{root}{BOOT_ID}", None, libc.MS_BIND)
    if lab.criu_cache.exists():
        shutil.copy(lab.criu_cache, root / "run/criu.kdat")
    if lab.criu_features.exists():
        (root / "run/mig").mkdir(mode=0o755)
        known = json.loads(lab.criu_features.read_text()) | {"boot": boot_id.read_text().strip()}
        (root / "run/mig" / lab.criu_features.name).write_text(json.dumps(known))
    os.chdir(root)
    libc.pivot_root(".", ".")
    libc.umount2(".", libc.MNT_DETACH)
    os.chdir("/")


def _protect_sysctls(settings: Path) -> None:
    """Mount /proc/sys read-only except for per-namespace entries, so that a node cannot change the whole machine's settings."""
    libc.mount(settings, settings, None, libc.MS_BIND)
    for own in [path for pattern in OWN_SETTINGS for path in settings.glob(pattern)]:
        libc.mount(own, own, None, libc.MS_BIND)
    flags = libc.MS_RDONLY | libc.MS_NOSUID | libc.MS_NODEV | libc.MS_NOEXEC
    libc.mount("none", settings, None, libc.MS_REMOUNT | libc.MS_BIND | flags)


def _outside_rootfs() -> list[Path]:
    """Return the directories of the project and its Python that are outside the root file system, and so missing from the overlay."""
    device = os.stat("/").st_dev
    return sorted(p for p in _project_directories() if p.stat().st_dev != device)


def _project_directories() -> set[Path]:
    """Return the directories that hold the project and its Python."""
    project = Path(omtools.__file__).resolve().parents[2]
    return {Path(p).resolve() for p in (paths.prefix(), sys.prefix, sys.base_prefix, Path(sys.executable).resolve().parent, project)}


def _mount_cgroups(where: Path) -> None:
    """Mount cgroup2 at ``where``, in the machine's own layout: beside the v1 cpu controllers on a hybrid system."""
    v1 = limits.v1_cpu()
    if v1 is None:
        libc.mount("cgroup2", where, "cgroup2")
        return
    libc.mount("tmpfs", where, "tmpfs", 0, "mode=755")
    (where / "unified").mkdir()
    libc.mount("cgroup2", where / "unified", "cgroup2")
    (where / "cpu").mkdir()
    libc.mount("cgroup", where / "cpu", "cgroup", 0, limits.v1_controllers(v1))


def _make_dev(dev: Path) -> None:
    libc.mount("tmpfs", dev, "tmpfs", libc.MS_NOSUID, "mode=755")
    devices = dict(DEVICES)
    if os.path.exists("/dev/net/tun"):
        (dev / "net").mkdir()
        devices["net/tun"] = TUN
    for name, (major, minor) in devices.items():
        os.mknod(dev / name, stat.S_IFCHR | 0o666, os.makedev(major, minor))
        (dev / name).chmod(0o666)  # past the umask
    for d in ("pts", "shm", "mqueue"):
        (dev / d).mkdir()
    libc.mount("devpts", dev / "pts", "devpts", libc.MS_NOSUID | libc.MS_NOEXEC, f"newinstance,ptmxmode=0666,mode=620,gid={init.TTY_GROUP}")
    libc.mount("tmpfs", dev / "shm", "tmpfs", libc.MS_NOSUID | libc.MS_NODEV, "mode=1777")
    libc.mount("mqueue", dev / "mqueue", "mqueue", libc.MS_NOSUID | libc.MS_NODEV | libc.MS_NOEXEC)
    for name, target in (("ptmx", "pts/ptmx"), ("fd", "/proc/self/fd"), ("stdin", "fd/0"), ("stdout", "fd/1"), ("stderr", "fd/2")):
        (dev / name).symlink_to(target)


def _write_files(lab: Lab, node: Node, disk: Disk | None) -> None:
    """Write a new disk's host name, configuration and key. Runs after pivot_root, so that no absolute symlink leads to the machine's
    files.
    """
    if disk is None:
        return
    Path("/etc/hostname").write_text(f"{node.name}\n")
    Path("/etc/hosts").write_text("127.0.0.1\tlocalhost\n" + "".join(f"{n.addr}\t{n.name}\n" for n in lab.nodes))
    Path("/etc/machine-id").write_text(f"{secrets.token_hex(16)}\n")
    for directory in {d for p in _project_directories() for d in p.parents}:
        directory.chmod(directory.stat().st_mode | 0o011)  # users of the node run the tools, even from a clone in /root
    Path(CONFIG).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    Path(CONFIG).write_text(disk.config)
    shutil.rmtree(config_sources.drop_ins(Path(CONFIG)), ignore_errors=True)  # the machine's are not the node's
    key = os.open(KEY, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    os.fchmod(key, 0o600)
    fullio.write_all(key, disk.key)
    os.close(key)


def _become_init(listener: socket.socket, report: int) -> NoReturn:
    """Exec pid 1; its output goes to a file in the node."""
    null = os.open("/dev/null", os.O_RDWR)
    log = os.open(f"{init.STATE}/init.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    for target, fd in enumerate((null, log, log)):
        os.dup2(fd, target)
    for fd in (null, log):
        os.close(fd)
    os.set_inheritable(listener.fileno(), True)
    os.set_inheritable(report, False)
    argv = [sys.executable, "-I", "-S", "-B", os.path.realpath(init.__file__), str(listener.fileno())]
    os.execve(sys.executable, argv, {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"})
