"""The machine checks of ``mosctl doctor``: whether everything that migration needs is present, with a remedy for each problem."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from mig import binaries, config, installation, paths
from mig.criu import features, layout
from mig.errors import MigError
from mig.kernel import cgroup, cpu_control, mounts, ports, tracepoints
from mig.network import cell, wiring
from omtools.setup import criu_origin

_PROTECTIONS = "protected_symlinks", "protected_regular", "protected_fifos"


@dataclass(frozen=True)
class Check:
    """One finding. ``ok`` is True if the feature works, False if moves will fail, and None if they work with limitations."""

    name: str
    ok: bool | None
    detail: str
    remedy: str = ""

    def line(self) -> str:
        """Format the finding as one line: status, name, detail and remedy."""
        sign = {True: "ok  ", False: "FAIL", None: "note"}[self.ok]
        return f"{sign} {self.name}: {self.detail}" + (f" ({self.remedy})" if self.remedy else "")


def diagnose() -> list[Check]:
    """Check everything that migration needs on this machine. Never raises, and changes nothing but CRIU's own caches."""
    root = os.geteuid() == 0
    found = features.probe()
    return [
        _root(root),
        _kernel(),
        *_criu(found, root),
        *_criu_updates(),
        _kerndat(found),
        _capability(found),
        _shim(),
        _userfaultfd(found, root),
        _fuse(root),
        _tracepoints(root),
        _freezer(root),
        _cgroup_cpu(),
        _weights(root),
        _namespaces(root),
        _network(root),
        _program("deputy"),
        _program("deputy-reverse", "children of guests move only with their guest"),
        _program("deputy-spawn", "children of guests are not shown at home"),
        _program("mig-cell"),
        _program("locks.so", "programs at home see PID -1 as the holder of a guest's record locks"),
        _program("pump.so"),
        _program("relay"),
        _program("pages.so"),
        _program("step-start", "the steps of a job move only after they have started, which is slower"),
        _program("mospam", "logins are not reported to omdiscd"),
        _memory(),
        link_protection(),
        *_port(),
    ]


def _root(root: bool) -> Check:
    return Check("root", root, "yes" if root else f"no, user {os.geteuid()}", "" if root else "run it as root")


def _kernel() -> Check:
    machine, release = platform.machine(), platform.release()
    if machine != "x86_64":
        return Check("kernel", False, f"{release} on {machine}", "x86-64 only")
    major, minor = (int(n) for n in release.split(".")[:2])
    if (major, minor) < (5, 14):  # cgroup.kill
        return Check("kernel", False, release, "5.14 or newer is needed (cgroup.kill)")
    return Check("kernel", True, f"{release} on {machine}")


def _criu(found: features.Features, root: bool) -> list[Check]:
    if not root:
        return [Check("criu", None, "not tried", "run it as root")]
    if not found.version:
        return [Check("criu", False, found.problem or "not found", installation.remedy("criu"))]
    if not found.check:
        return [Check("criu", False, f"{found.version}: {found.problem}", f"{installation.remedy('criu')}, which tries newer ones")]
    have = [name for name in ("mem_track", "lazy_pages", "pidfd_store") if getattr(found, name)]
    return [Check("criu", True, f"{found.version}, `criu check` passes; features: {', '.join(have) or 'none'}")]


def _criu_updates() -> list[Check]:
    home = paths.libexec() / "criu"
    if not (home / "criu").exists():
        return []
    current, detail = criu_origin.status(home)
    remedy = "" if current else f"it may lack security fixes: {installation.setup()} --update"
    return [Check("criu updates", current or None, detail, remedy)]


def _kerndat(found: features.Features) -> Check:
    if found.kerndat or features.KDAT.exists():
        return Check("criu kernel cache", True, str(features.KDAT))
    if _filesystem("/run") != "tmpfs":
        return Check("criu kernel cache", None, "none, /run is not a tmpfs", "each move prepares 20-50 ms longer; mount a tmpfs on /run")
    return Check("criu kernel cache", None, "not written yet", "run `criu check` once per boot; omdiscd does")


def _capability(found: features.Features) -> Check:
    if not found.shim:
        return Check("CAP_SYS_RESOURCE", True, "yes")
    return Check("CAP_SYS_RESOURCE", True, "not needed: the shim answers CRIU's questions about other users' limits instead")


def _shim() -> Check:
    if problem := layout.shim_problem():
        return Check("shim", False, problem, f"{installation.remedy('helpers')}; until then memory travels inside the pause")
    return Check("shim", True, f"{layout.base()}/shim.so belongs to this version")


def _userfaultfd(found: features.Features, root: bool) -> Check:
    if found.uffd:
        return Check("userfaultfd", True, "yes, with faults of the kernel")
    if not root:
        return Check("userfaultfd", None, "not tried", "run it as root")
    return Check("userfaultfd", None, "not allowed: memory travels inside the pause", "allow it in the container's seccomp profile")


def _fuse(root: bool) -> Check:
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC))
    except FileNotFoundError:
        return Check("fuse", False, "no /dev/fuse", "modprobe fuse")
    except OSError as e:
        return Check("fuse", False, f"/dev/fuse: {e.strerror}", "allow the device in this container" if root else "run it as root")
    return Check("fuse", True, "/dev/fuse opens")


def _tracepoints(root: bool) -> Check:
    try:
        for event, condition in (("filelock/flock_lock_inode", "ret == 0"), ("syscalls/sys_enter_chdir", 'filename.ustring == "/"')):
            tracepoints.Counter(event, condition, threads=[os.getpid()]).close()
    except OSError as e:
        remedy = "use Linux 5.17 or newer with CONFIG_FTRACE_SYSCALLS, without lockdown=confidentiality" if root else "run it as root"
        return Check("tracepoints", None, f"{e.strerror}: locks, seeks and watches that go wrong for a guest are not reported", remedy)
    return Check("tracepoints", True, "locks, seeks and watches can be counted")


def _freezer(root: bool) -> Check:
    try:
        where = cgroup.root()
    except OSError as e:
        return Check("freezer", False, str(e), "mount cgroup2")
    if not root:
        return Check("freezer", None, f"cgroup v2 at {where}, not tried", "run it as root")
    probe = where / f"mig-doctor-{os.getpid()}"
    try:
        probe.mkdir()
    except OSError as e:
        return Check("freezer", False, f"{where} cannot be written: {e.strerror}", "give this container a writable cgroup2 mount")
    try:
        lacks = [f for f in ("cgroup.freeze", "cgroup.kill") if not (probe / f).exists()]
    finally:
        probe.rmdir()
    if lacks:
        return Check("freezer", False, f"{where} lacks {', '.join(lacks)}", "Linux 5.14 or newer is needed")
    return Check("freezer", True, f"cgroup v2 at {where}")


def _cgroup_cpu() -> Check:
    if v1 := mounts.v1_cpu():
        return Check("cpu quotas", True, f"cgroup v1 at {v1.where}")
    for m in mounts.mounted():
        controllers = Path(m.where) / "cgroup.controllers"
        if m.kind == "cgroup2" and controllers.exists() and "cpu" in controllers.read_text().split():
            return Check("cpu quotas", True, f"cgroup v2 at {m.where}")
    return Check("cpu quotas", None, "no cpu controller", "lab nodes share the CPU without limits")


def _weights(root: bool) -> Check:
    """Check whether guests can get a lower CPU weight than this machine's own work (``guest_nice``)."""
    name = "guests' share of the CPU"
    try:
        if mounts.v1_cpu() or cpu_control.given(cgroup.root()):
            return Check(name, True, "by the weights of cgroups")
        if not root:
            return Check(name, None, "groups have no weights at the moment; not tried to change that", "run it as root")
        why = cpu_control.refusal(cgroup.root())
    except OSError as e:
        why = str(e)
    if not why:
        return Check(name, True, "by the weights of cgroups, when a guest comes")
    remedy = "end it if you do not need it (systemctl disable --now multipathd.socket multipathd)" if "real-time" in why else ""
    return Check(name, None, f"guests share it as everybody does: {why}", remedy)


def _namespaces(root: bool) -> Check:
    kinds = ("pid", "mnt", "uts", "ipc", "net", "cgroup")
    lacks = [k for k in kinds if not os.path.exists(f"/proc/self/ns/{k}")]
    if lacks:
        return Check("namespaces", False, f"the kernel lacks {', '.join(lacks)}", "enable CONFIG_NAMESPACES and its parts")
    if not root:
        return Check("namespaces", None, "there, not tried", "run it as root")
    unshare = shutil.which("unshare")
    if unshare is None:
        return Check("namespaces", False, "no `unshare` to try with", "install util-linux")
    done = subprocess.run(
        [unshare, "--pid", "--mount", "--uts", "--ipc", "--net", "--cgroup", "--fork", "--mount-proc", "true"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )
    if done.returncode:
        last_line = done.stderr.strip().splitlines()[-1:] or [f"exit status {done.returncode}"]
        return Check("namespaces", False, last_line[0], "this container may not make any: run on the machine itself")
    return Check("namespaces", True, ", ".join(kinds))


def _network(root: bool) -> Check:
    """Check whether the kernel supports tunneling a guest's connections through its home."""
    name = "home's network for guests"
    if not root:
        return Check(name, None, "not tried", "run it as root")
    sides = (("processes from here", wiring.unable()), ("guests here", cell.unable()))
    if lacks := [f"not for {whom}: {why}" for whom, why in sides if why]:
        remedy = (
            "those with network sockets stay; load the kernel's modules nf_tables, nfnetlink_queue and tun, or allow them in this container"
        )
        return Check(name, None, "; ".join(lacks), remedy)
    return Check(name, True, "packet rules, queues and TUN devices work")


def _program(name: str, without: str = "") -> Check:
    """Check one of the compiled helpers. For an optional one, ``without`` says what is lost without it."""
    if problem := binaries.problem(name):
        return Check(name, None if without else False, f"{problem}{without and f': {without}'}", installation.remedy("helpers"))
    return Check(name, True, str(paths.libexec() / name))


def _memory() -> Check:
    free = os.statvfs("/dev/shm") if os.path.isdir("/dev/shm") else os.statvfs("/tmp")
    mib = free.f_bavail * free.f_frsize >> 20
    if mib >= 512:
        return Check("room for images", True, f"{mib} MiB in memory")
    return Check("room for images", None, f"{mib} MiB in memory", "larger processes go through the disk; enlarge /dev/shm")


def link_protection(directory: Path = Path("/proc/sys/fs")) -> Check:
    """Check the settings by which this kernel, and not their home's, keeps guests from other users' links and files in /tmp."""
    try:
        off = [f"fs.{name}" for name in _PROTECTIONS if not int((directory / name).read_text())]
    except OSError as e:  # some kernels show them only to root
        return Check("link protection", None, f"{e.filename}: {e.strerror}", "run it as root")
    if off:
        remedy = f"guests here lack it in their home's /tmp; set {' '.join(f'{name}=1' for name in off)} with sysctl"
        return Check("link protection", None, "off", remedy)
    return Check("link protection", True, "on")


def _port() -> list[Check]:
    """Check that omdiscd's port is free, unless omdiscd is running."""
    try:
        port = config.load().port
    except MigError as e:
        return [Check("configuration", False, e.message, e.hint)]
    if f" {paths.CONTROL}\n" in Path("/proc/net/unix").read_text():
        return []  # omdiscd is running; connecting just to test would cause a warning in its log
    if who := ", ".join(ports.holders(port)):
        return [Check("port", False, f"{who} has port {port}", "end that, or set another `port` on all nodes of the pool")]
    return []


def _filesystem(path: str) -> str:
    """Return the type of the file system mounted exactly at ``path``, or ""."""
    return next((m.kind for m in reversed(mounts.mounted()) if m.where == path), "")
