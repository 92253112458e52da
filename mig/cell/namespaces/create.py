"""Create the cell of a guest that starts by exec. It needs no CRIU, so all of its processes are ``mig-cell`` (``create.c``).

That saves four or five forks of the keeper. A thread of the keeper joins the cell's namespaces, and makes its mounts and terminals.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
from concurrent.futures import Future, wait
from pathlib import Path

from mig import paths, timeouts
from mig.cell.namespaces import ancestors, mounts, terminal
from mig.cell.namespaces.program import Duties
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.kernel import clocks, libc, portable, uts
from mig.pids.registry import pid_max

_PROC = "proc"
"""The directory in the work directory on which the cell's init mounts its /proc."""
_GROUP_LEADERS = 2


def spawn(spec: CellSpec, own: Path, guest: Path, duties: Duties) -> int:
    """Start the child that creates the cell's init in the cgroup ``own``, and return its PID. ``duties`` has the cell's sockets.

    Raises :class:`CellError` and ``OSError``.
    """
    if spec.mode != "remote" or spec.facts.sandbox is not None or spec.placeholders is not None:
        raise CellError("prepare", "a job starts by exec only on a host, whole, and outside a sandbox")
    plan, tty = ancestors.plan(spec.facts, pid_max(), spec.pids[0].first if spec.pids else 0), spec.led_terminal
    (spec.work / _PROC).mkdir()
    with contextlib.ExitStack() as opened:
        opened.callback(os.close, own_fd := os.open(own, os.O_PATH | os.O_CLOEXEC))
        opened.callback(os.close, guest_fd := os.open(guest, os.O_PATH | os.O_CLOEXEC))
        duties = duties._replace(guest=spec.facts.pid, launches=guest_fd, users_parent=spec.users_parent, uid=spec.facts.uid)
        if tty is not None:
            duties = duties._replace(leader=plan.leader, foreground=spec.facts.pgid, background=plan.background)
        if spec.pids:
            duties = duties._replace(pids=spec.pids[1], first=spec.pids[0].first, last=spec.pids[0].last)
        words = (
            *duties, spec.network, own_fd, -1 if tty is None else tty.index, plan.leader, plan.parent, plan.host, int(plan.leads_group),
            plan.joins, plan.worker, *(*plan.group_leaders, 0, 0)[:_GROUP_LEADERS], clocks.offsets_text(spec.clocks), *spec.given_fds,
        )  # fmt: skip
        fds = {*duties.descriptors(), spec.network, own_fd, *spec.given_fds} - {-1}
        argv = [paths.CELL, paths.CELL, *map(str, words)]
        child = subprocess.Popen(argv, executable=paths.libexec() / paths.CELL, pass_fds=fds, cwd=spec.work, env={})
    child.returncode = 0  # the caller reaps it
    return child.pid


def mount(spec: CellSpec, init: int, guest: Path) -> dict[int, int]:
    """Make the mounts and terminals of the cell of ``init``, and change its root. Return the terminals' masters by external ID.

    Raises :class:`CellError`. After a timeout, the thread ends when the mount of home's files is aborted.
    """
    result: Future[dict[int, int]] = Future()
    pidfd = portable.pidfd_open(init)

    def run() -> None:
        try:
            result.set_result(_mount_inside(spec, pidfd, guest))
        except Exception as e:
            result.set_exception(CellError("mounts", str(e)) if isinstance(e, OSError) else e)

    threading.Thread(target=run, name="mounts", daemon=True).start()
    if not wait([result], limit := timeouts.CELL()).done:
        raise CellError("mounts", f"home's files did not respond within {limit:g} s")
    return result.result()


def _mount_inside(spec: CellSpec, pidfd: int, guest: Path) -> dict[int, int]:
    """Takes ownership of init's ``pidfd``. This thread must import nothing, because its root becomes another machine's."""
    try:
        libc.unshare(libc.CLONE_FS)
        libc.setns(pidfd, libc.CLONE_NEWNS | libc.CLONE_NEWUTS | libc.CLONE_NEWIPC)
    finally:
        os.close(pidfd)
    uts.set_names(spec.facts.hostname, spec.facts.domainname)
    root, masters = mounts.mount_remote(spec, guest, proc=spec.work / _PROC), {}
    with contextlib.ExitStack() as on_failure:
        for tty in spec.terminals:
            masters[tty.id] = terminal.make(root, tty, spec.facts.uid)
            on_failure.callback(os.close, masters[tty.id])
        mounts.enter(root)
        on_failure.pop_all()
    return masters
