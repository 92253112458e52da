"""Start a CRIU worker with a chosen PID, parent and process group, which :meth:`mig.criu.session.Worker.start` cannot do."""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Sequence
from typing import Any, cast

from mig import paths
from mig.cell.namespaces.processes import clone, next_pid, reset_signals
from mig.cell.namespaces.ptys import LEADERS
from mig.cell.restore.sandbox_entry import SandboxEntry
from mig.criu import layout, orphans, pipe_data
from mig.criu.session import Worker
from mig.kernel import libc, oom, portable
from mig.kernel.ready import readable

_STACK_RANDOMIZATION = (16 << 30) + (128 << 20)
"""Bytes by which a stack may lie lower than on a node without ASLR, and the kernel's smallest gap below it."""


class WorkerLauncher:
    """The socket, descriptors and command line for a CRIU worker that has yet to be forked.

    The process that creates this object must keep it until the worker is done: CRIU reads the socket's peer credentials, and resolves
    the descriptors of requests in that process.
    """

    def __init__(
        self, criu_dir: str, pid: int, group: int, img_fd: int, uid: int, groups: Sequence[int] = (), sandbox: SandboxEntry | None = None,
        stack_limit: int | None = 0,
    ) -> None:  # fmt: skip
        """``groups`` is the GID and supplementary groups of the tree, if all its processes belong to ``uid``.

        ``stack_limit`` is as in :class:`mig.model.ProcessFacts`.
        """
        self._stack_limit = stack_limit
        self.pid = pid
        self.group = group
        self.uid = uid
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.stderr_fd = portable.memfd_create("criu-stderr")
        self.null_fd = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
        self.env = {**os.environ, **layout.ENVIRONMENT, "MIG_LEADERS": f"/proc/{os.getpid()}/fd/{img_fd}/{LEADERS}"}
        self.env["MIG_ORPHANS"] = f"/proc/{os.getpid()}/fd/{img_fd}/{orphans.IMAGE}"
        self.env["MIG_AWAITING"] = f"/proc/{os.getpid()}/fd/{img_fd}/{pipe_data.AWAITING}"
        if groups:
            self.env["MIG_OWNER"] = " ".join(map(str, (uid, *groups)))
        self.env |= sandbox.environment(img_fd) if sandbox is not None else {}
        preload = str(paths.libexec() / "sandbox.so") if sandbox is not None else ""
        self.argv = [*layout.command(criu_dir, shim=True, sandbox=preload), "swrk", str(self.theirs.fileno())]

    def fork(self, cgroup: int, *, sibling: bool, pass_fds: Iterable[int]) -> None:
        """Fork and exec the worker as our child or, with ``sibling``, as our parent's child in our session.

        For ``cgroup``, see :func:`clone`.
        """
        next_pid(self.pid)
        pid = clone(cgroup, sibling=sibling)
        if pid == 0:
            try:
                self._exec(pass_fds)
            finally:
                os._exit(127)
        if pid != self.pid:
            raise ChildProcessError(f"pid {self.pid} was wanted for CRIU, {pid} came")

    def _exec(self, pass_fds: Iterable[int]) -> None:
        if self.group:
            os.setpgid(0, self.group)
        reset_signals()
        oom.unprotect()  # CRIU restores only an oom_score_adj that is not 0
        libc.new_session_keyring(self.uid)  # the guest inherits it, and would read the keys of this node's root
        os.setgroups([])  # CRIU sets no groups for a process that had none, which would keep root's
        for target, fd in enumerate((self.null_fd, self.null_fd, self.stderr_fd)):
            os.dup2(fd, target)
        for fd in (self.theirs.fileno(), *pass_fds):
            os.set_inheritable(fd, True)
        _leave_room_for_stack(self._stack_limit)
        os.execve(self.argv[0], self.argv, self.env)

    def drop(self) -> None:
        """Close the descriptors of this object in a forked process that does not own it."""
        self.ours.close()
        self.theirs.close()
        os.close(self.stderr_fd)
        os.close(self.null_fd)

    def worker(self) -> Worker:
        """Wait until the worker responds, and return it. Call this in the worker's parent, which created this object.

        Raises :class:`~mig.criu.log.CriuError` if the worker does not respond.
        """
        self.theirs.close()
        os.close(self.null_fd)
        # Worker uses only the part of Popen that _Process implements.
        worker = Worker(cast("subprocess.Popen[bytes]", _Process(self.pid)), self.ours, self.stderr_fd)
        rpc: Any = layout.rpc()
        try:
            worker.call(rpc.criu_req(type=rpc.VERSION, keep_open=True))
        except BaseException:
            worker.close()
            raise
        return worker


def _leave_room_for_stack(limit: int | None) -> None:
    """The guest inherits the address below which the kernel puts new mappings. An exec derives that from ``RLIMIT_STACK``."""
    hard = resource.getrlimit(resource.RLIMIT_STACK)[1]
    is_capped = limit is None or limit + _STACK_RANDOMIZATION > (sys.maxsize if hard == resource.RLIM_INFINITY else hard)
    resource.setrlimit(resource.RLIMIT_STACK, (hard if is_capped else (limit or 0) + _STACK_RANDOMIZATION, hard))


class _Process:
    """A minimal ``Popen`` substitute for a child that ``subprocess`` did not start."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the child and return its exit code, like ``Popen.wait``."""
        if self.returncode is None and timeout is not None:
            pidfd = portable.pidfd_open(self.pid)
            try:
                if not readable(pidfd, seconds=timeout):
                    raise subprocess.TimeoutExpired("criu", timeout)
            finally:
                os.close(pidfd)
        if self.returncode is None:
            self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.returncode

    def kill(self) -> None:
        """Send SIGKILL unless the child has been reaped."""
        if self.returncode is None:
            os.kill(self.pid, signal.SIGKILL)
