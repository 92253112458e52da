"""Create a guest's mount and user namespace in its cell. The cell's PID 1 does this, and stays outside of both."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from mig.kernel import libc, mount_api, syscalls
from mig.model import Sandbox
from mig.sandbox.devices import DEVICES
from mig.sandbox.view import View

_PLACE = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


def mount_namespace(sandbox: Sandbox, files: int, staging: Path, cell: str, devices: list[str], harden: Callable[[str], None]) -> View:
    """Create a mount namespace whose root is the detached tree ``files``, with the procfs and the ``devices`` of the cell.

    ``cell`` is the cell's future root, ``staging`` a new directory, and ``harden`` masks the dangerous entries of a procfs.
    """
    libc.mount("none", f"{cell}/proc", None, libc.MS_SHARED)  # the guest is to get the start times that are mounted there later
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, ours := os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC))
        libc.unshare(libc.CLONE_NEWNS)
        stack.callback(libc.setns, ours, libc.CLONE_NEWNS)
        namespace = os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
        libc.mount("none", "/", None, libc.MS_REC | libc.MS_SLAVE)
        staging.mkdir()
        stack.callback(os.close, target := os.open(staging, _PLACE))
        mount_api.attach(files, target)
        if sandbox.proc:
            harden(f"{cell}/proc")
            if sandbox.proc == "ro":
                libc.mount("none", f"{cell}/proc", None, libc.MS_BIND | libc.MS_REMOUNT | libc.MS_RDONLY)
            _bind(f"{cell}/proc", files, "/proc")
        for name in sorted({*DEVICES, "/dev/pts"}.intersection(devices)):
            _bind(os.path.realpath(cell + name), files, name)
        if cell:  # the file server's synthetic directory
            stack.callback(os.close, toolbox := syscalls.open_in_root(files, "/.cell", _PLACE))
            libc.mount("tmpfs", f"/proc/self/fd/{toolbox}", "tmpfs", libc.MS_RDONLY, "mode=0")
        os.fchdir(files)
        libc.pivot_root(".", ".")
        libc.umount2(".", libc.MNT_DETACH)
    return View(namespace, files)


def _bind(source: str, root: int, name: str) -> None:
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, fd := os.open(source, _PLACE))
        stack.callback(os.close, tree := mount_api.clone(fd))
        stack.callback(os.close, target := syscalls.open_in_root(root, name, _PLACE))
        mount_api.attach(tree, target)


def user_namespace(sandbox: Sandbox, uid: int, gid: int) -> int:
    """Create a user namespace that ``uid`` owns and that maps only ``uid`` and ``gid``, and return its descriptor. Raises ``OSError``."""
    ready, tell = os.pipe()
    wait, release = os.pipe()
    if not (child := os.fork()):
        try:
            os.close(release)
            libc.prctl(libc.PR_SET_SECUREBITS, libc.SECBIT_NO_SETUID_FIXUP)  # this node may deny user namespaces to ordinary users
            os.setresgid(-1, gid, -1)
            os.setresuid(-1, uid, -1)
            libc.unshare(libc.CLONE_NEWUSER)
            os.close(tell)
            os.read(wait, 1)
        except OSError as e:
            os._exit(e.errno or 1)
        finally:
            os._exit(0)
    os.close(tell)
    os.close(wait)
    try:
        os.read(ready, 1)
        namespace = os.open(f"/proc/{child}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
        if not os.path.samestat(os.fstat(namespace), os.stat("/proc/self/ns/user")):
            Path(f"/proc/{child}/setgroups").write_text("allow" if sandbox.may_set_groups else "deny")
            for name, inner, real in (("uid_map", sandbox.uid, uid), ("gid_map", sandbox.gid, gid)):
                if inner >= 0:
                    Path(f"/proc/{child}/{name}").write_text(f"{inner} {real} 1")
    finally:
        os.close(ready)
        os.close(release)
        if error := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
            raise OSError(error, f"this node creates no user namespace: {os.strerror(error)}")
    return namespace
