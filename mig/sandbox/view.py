"""A sandbox's view of the files at home, held by descriptors so that it outlives the sandbox's own processes."""

from __future__ import annotations

import contextlib
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, Self

from mig import paths
from mig.errors import CannotMove
from mig.kernel import libc, mount_api, syscalls
from mig.model import Sandbox
from mig.sandbox import mount_table

_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


class View(NamedTuple):
    """Descriptors of a sandbox's mount namespace and of its root directory."""

    namespace: int
    root: int

    @classmethod
    def of(cls, pid: int) -> Self:
        """Open the view of process ``pid``. Raises ``OSError``."""
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(os.close, namespace := os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC))
            root = os.open(f"/proc/{pid}/root", _DIRECTORY)
            on_failure.pop_all()
        return cls(namespace, root)

    @classmethod
    def reopen(cls, sandbox: Sandbox, *, has_given: bool) -> Self:
        """Open the view of a job whose deputy is gone. Raises :class:`CannotMove` unless it is a chroot that is mounted as before."""
        if sandbox.view != Sandbox.CHROOT:
            raise CannotMove("it cannot resume", reasons=["it ran in a mount namespace of its own, which ended with its deputy"])
        if has_given:
            raise CannotMove("it cannot resume", reasons=["the files that were passed into its chroot were closed with its deputy"])
        table = mount_table.visible(mount_table.parse(mounts_of("self")))
        hint = f"mount the same below {sandbox.root} as when the job started"
        if (now := describe(mount_table.below(table, sandbox.root))) != sandbox.mounts:
            raise CannotMove("it cannot resume", reasons=[f"its chroot had the mounts {sandbox.mounts}, and now has {now}"], hint=hint)
        try:
            root = syscalls.open_directly(os.fsencode(sandbox.root), _DIRECTORY)
        except OSError as e:
            raise CannotMove("it cannot resume", reasons=[f"its root directory {sandbox.root}: {e.strerror}"], hint=hint) from e
        return cls(os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC), root)

    @property
    def path(self) -> str:
        """A path to the view's root directory, valid in this process."""
        return f"/proc/self/fd/{self.root}"

    def clone(self) -> int:
        """Return a detached copy of the view's mounts. Raises ``OSError``."""

        def inside() -> int:
            libc.unshare(libc.CLONE_FS)
            libc.setns(self.namespace, libc.CLONE_NEWNS)
            os.fchdir(self.root)
            # open_tree(2) copies only bindable mounts of the caller's namespace. Make them so in a copy of the sandbox's.
            libc.unshare(libc.CLONE_NEWNS)
            libc.mount("none", "/", None, libc.MS_REC | libc.MS_SHARED)
            with contextlib.ExitStack() as stack:
                stack.callback(os.close, root := os.open(".", _DIRECTORY))
                return mount_api.clone(root)

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(inside).result()

    def mount_privately(self) -> str:
        """Move this single-threaded process to a new mount namespace that has a copy of the view, and return a path to that copy.

        The undo log needs paths that lead to the guest's files. A chroot is mounted over itself, so that they also hold after a reboot.
        """
        is_chroot = os.path.samestat(os.fstat(self.namespace), os.stat("/proc/self/ns/mnt"))
        where, tree = os.readlink(self.path) if is_chroot else str(paths.VIEW), self.clone()
        libc.unshare(libc.CLONE_NEWNS)
        libc.mount("none", "/", None, libc.MS_REC | libc.MS_SLAVE)
        paths.VIEW.mkdir(exist_ok=True)
        target = syscalls.open_directly(os.fsencode(where if is_chroot else os.path.realpath(where)), _DIRECTORY)
        mount_api.attach(tree, target)
        os.close(target)
        _cover_procfs(tree)
        return f"/proc/self/fd/{tree}"

    def close(self) -> None:
        """Close both descriptors."""
        os.close(self.namespace)
        os.close(self.root)


def given_name(index: int) -> str:
    """Return the name under which the file server offers the shared file ``index`` in its synthetic directory."""
    return f"given-{index}"


def mounts_of(process: int | str) -> bytes:
    """Return the text of /proc/PID/mountinfo. Raises ``OSError``."""
    with open(f"/proc/{process}/mountinfo", "rb") as f:
        return f.read()


def describe(table: list[mount_table.Mount]) -> str:
    """Return the mount points of a view and whether each is read-only, in a form that a reboot does not change."""
    return ", ".join(sorted(m.where + " (ro)" * ("ro" in m.options) for m in table))


def _cover_procfs(tree: int) -> None:
    """Mount an empty directory over each procfs in ``tree``, where ``self`` would be the file server."""
    root = os.readlink(f"/proc/self/fd/{tree}")
    for m in sorted(mount_table.below(mount_table.visible(mount_table.parse(mounts_of("self"))), root), key=lambda m: len(m.where)):
        if m.kind == "proc":
            with contextlib.ExitStack() as stack, contextlib.suppress(FileNotFoundError, NotADirectoryError):  # covered just now; a file
                stack.callback(os.close, target := syscalls.open_in_root(tree, m.where, _DIRECTORY))
                libc.mount("tmpfs", f"/proc/self/fd/{target}", "tmpfs", libc.MS_RDONLY, "mode=555")


def open_same(root: int, link: str, prefix: str = "/") -> int:
    """Return an O_PATH descriptor for the open file ``link`` (/proc/PID/fd/N) by its path in the view ``root``, or -1.

    The result is -1 if the path leads to another file there, or to a read-only mount although the file is open for writing. ``prefix`` is
    the view's root directory as /proc shows it.
    """
    try:
        name = os.readlink(link)
        if not mount_table.is_below(name, prefix):
            return -1
        fd = syscalls.open_in_root(root, mount_table.relative(name, prefix), os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:
        return -1
    with contextlib.suppress(OSError):
        writes = os.path.isfile(link) and os.lstat(link).st_mode & stat.S_IWUSR  # the mode of the link tells how the file is open
        if os.path.samestat(os.fstat(fd), os.stat(link)) and not (writes and os.fstatvfs(fd).f_flag & os.ST_RDONLY):
            return fd
    os.close(fd)
    return -1
