"""Build the cell for a restore from inside: the process that the keeper forks creates PID 1 and the placeholder processes.

::

    keeper ─┬─ middle (unshares, forks init as its sibling, exits)
            └─ init, pid 1 (enters the cgroup, mounts, changes the root, reaps)
                 └─ leader, pid = home's session ── parent, pid = home's parent ─┬─ CRIU, guest
                                                                                 └─ leaders of process groups

The leader and the parent may be one process, or init itself. If the parent is PID 1 and the leader is not, the leader forks CRIU with
``CLONE_PARENT``, so that CRIU and the guest are in the leader's session but are children of init.

A process that has only to wait from then on executes ``mig-cell`` (:mod:`mig.cell.namespaces.program`).

All modules must be imported up front: after pivot_root, imports would read another machine's files.
"""

from __future__ import annotations

import fcntl
import os
import socket
import termios
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NoReturn

from mig import paths
from mig.cell.namespaces import ancestors, mounts, parent, processes, sandbox, terminal
from mig.cell.namespaces.ancestors import Ancestors
from mig.cell.namespaces.criu_worker import WorkerLauncher
from mig.cell.namespaces.parent import TerminalControl, report, send_packet
from mig.cell.namespaces.processes import FOSTER, fork_as
from mig.cell.namespaces.program import Duties, Program
from mig.cell.namespaces.spec import CellSpec
from mig.cell.restore.sandbox_entry import SandboxEntry
from mig.criu import imports
from mig.criu.session import Worker
from mig.kernel import clocks, libc, portable, uts
from mig.kernel.cgroup import Cgroup
from mig.kernel.ready import readable
from mig.messages import cell as messages
from mig.pids.registry import open_cursor, pid_max

INIT = 1


def run(
    spec: CellSpec, keeper: int, own: Cgroup, guest: Cgroup, control: socket.socket, tty_control: socket.socket, signals: int
) -> NoReturn:
    """Run the process that the keeper has forked. Never returns into the keeper's stack."""
    try:
        libc.pdeathsig()
        if os.getppid() == keeper:  # else it died before we could ask to die with it
            _middle(spec, own, guest, control, tty_control, signals)
    finally:
        os._exit(1)


def _middle(spec: CellSpec, own: Cgroup, guest: Cgroup, control: socket.socket, tty_control: socket.socket, signals: int) -> None:
    step = "namespaces"
    try:
        _close_others(spec, control.fileno(), tty_control.fileno(), signals)
        os.setsid()
        os.chdir("/")  # pivot_root moves only those that stand at the old root
        if spec.network >= 0:
            libc.setns(spec.network, libc.CLONE_NEWNET)
            os.close(spec.network)
        remote = libc.CLONE_NEWUTS | libc.CLONE_NEWIPC if spec.mode == "remote" else 0
        libc.unshare(libc.CLONE_NEWNS | libc.CLONE_NEWPID | remote)
        # Create a time namespace even without an offset. A thread frozen in the vDSO of a time namespace may be reading a page that only
        # exists in time namespaces, and would get SIGBUS elsewhere. In the other direction the vDSO notices and retries.
        clocks.offset_children(spec.clocks)
        keeper, middle = portable.pidfd_open(os.getppid()), portable.pidfd_open(os.getpid())
        if pid := processes.clone(group := _open(own.path), sibling=True):
            send_packet(control, messages.Init(pid=pid))
            os._exit(0)
        libc.pdeathsig()
        readable(middle)  # the keeper learns our PID before anything can fail
        if readable(keeper, seconds=0):
            os._exit(1)  # it died before we could ask to die with it (getppid() cannot tell across the PID namespace)
        os.close(keeper)
        os.close(middle)
        os.close(group)
        if INIT not in own.procs():
            own.add(0)
        libc.set_name(paths.CELL)
        step = "setup"
        Init(spec, guest.path, control, tty_control, signals).run()
    except Exception as e:
        report(control, step, e)


def _open(directory: Path) -> int:
    return os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)


def _close_others(spec: CellSpec, *links: int) -> None:
    """Close all inherited descriptors that the cell does not need, because a stray copy would keep its peer from seeing EOF."""
    keep = {0, 1, 2, *links, spec.img_fd}
    keep |= {*spec.given_fds, *([spec.network] if spec.network >= 0 else []), *(spec.pids[1:] if spec.pids else ())}
    keep |= {spec.view} - {-1}
    edges = sorted(keep | ({spec.placeholders.link} if spec.placeholders else set()))
    for a, b in zip(edges, [*edges[1:], 1 << 32], strict=True):
        if b - a > 1:
            libc.close_range(a + 1, b - 1)


class Init:
    """The cell's PID 1. Its forked copies run the session leader and the guest's parent."""

    def __init__(self, spec: CellSpec, guest_cgroup: Path, control: socket.socket, tty_control: socket.socket, signals: int) -> None:
        self.spec = spec
        self.signals = signals
        self.guest_cgroup = guest_cgroup
        # At home the keeper moves the worker later, so that its startup does not count against the limits of the guest's unit.
        self.worker_cgroup = _open(guest_cgroup) if spec.mode == "remote" else -1
        self.control = control
        self.tty_sock = tty_control
        self.tty_control: TerminalControl | None = None
        self.launch: WorkerLauncher | None = None
        self.sandbox: SandboxEntry | None = None
        self.program = Program()
        self.slave = -1
        self.reports = -1
        self.root = ""
        self.step = "setup"

    def run(self) -> None:
        """Set up the cell and serve the keeper. Returns only after an exception, which it reports to the keeper."""
        try:
            self._run()
        except Exception as e:
            report(self.control, self.step, e)

    def _run(self) -> None:
        spec = self.spec
        processes.ignore_signals()
        self.step = "mounts"
        if spec.mode == "remote":
            uts.set_names(spec.facts.hostname, spec.facts.domainname)
        self.root = mounts.mount_all(spec, self.guest_cgroup)
        self.step = "sandbox"
        self.sandbox = sandbox.create(spec, self.root)
        self.step = "terminal"
        for tty in spec.terminals:
            master = terminal.make(self.root, tty, spec.facts.uid)
            send_packet(self.control, messages.Terminal(id=tty.id), master)
            os.close(master)
            if tty is spec.led_terminal:
                self.slave = terminal.open_slave(self.root, tty.index)
        self.step = "family"
        cursor = open_cursor() if spec.pids else -1  # before the root changes: a host's /proc/sys is read-only
        layout = ancestors.plan(spec.facts, pid_max(), spec.pids[0].first if spec.pids else 0)
        ready, up = os.pipe()
        imports.forbid_more()
        self._fork_ancestors(layout, up)
        self.step = "CRIU"
        worker = self._wait_for_worker(layout, ready, up)
        self.step = "root"
        if spec.mode == "remote":
            mounts.enter(self.root)
        send_packet(self.control, messages.Pivoted(), *(self.sandbox.descriptors if self.sandbox is not None else ()))
        self.step = "restore"
        if worker is not None:
            parent.restore(spec, worker, self.control, self.tty_control, self.sandbox)
        duties = self._duties(spec.facts.pid)._replace(leader=layout.leader if spec.led_terminal is not None else 0)
        if spec.pids:
            own, link = spec.pids
            duties = duties._replace(pids=link, cursor=cursor, first=own.first, last=own.last)
        self.program.execute(paths.CELL, duties)

    def _duties(self, guest: int) -> Duties:
        """Return the duties of a process that reports on its child ``guest``, and serves the terminal if it leads the session."""
        duties = Duties(self.control.fileno(), guest, slave=self.slave, reports=self.reports, signals=self.signals)
        duties = duties._replace(users_parent=self.spec.users_parent)
        if (tty := self.tty_control) is None:
            return duties
        return duties._replace(terminal=tty.sock.fileno(), foreground=tty.foreground, background=tty.background)

    # -- ancestors -------------------------------------------------------------------------------------------------------------

    def _fork_ancestors(self, layout: Ancestors, up: int) -> None:
        """Fork the session leader and the parent, unless init has those roles. They fork the remaining processes."""
        if layout.parent == INIT:
            self.launch = self._launch(layout)
        if layout.leader == INIT:
            self._lead(layout)
        if layout.host == INIT:
            self._fork_group_leaders(layout.group_leaders)
            self._start_worker(layout, sibling=False)
        elif layout.leader in (0, INIT, layout.parent):
            self._fork(layout.parent, lambda: self._run_parent(layout, up))
        else:
            self._fork(layout.leader, lambda: self._run_leader(layout, up))

    def _fork(self, pid: int, body: Callable[[], None]) -> None:
        if fork_as(pid) == 0:
            try:
                body()
            except Exception as e:
                report(self.control, self.step, e)
            finally:
                os._exit(1)

    def _lead(self, layout: Ancestors) -> None:
        """Become the session leader and acquire the controlling terminal."""
        os.setsid()
        if self.slave >= 0:
            fcntl.ioctl(self.slave, termios.TIOCSCTTY, 0)
            self.tty_control = TerminalControl(self.tty_sock, self.slave, self.spec.facts.pgid, layout.background)

    def _run_leader(self, layout: Ancestors, up: int) -> None:
        """Run as a session leader that is not also the guest's parent."""
        self._lead(layout)
        if layout.parent != INIT:
            self._fork(layout.parent, lambda: self._run_parent(layout, up))
        else:
            self._fork_group_leaders(layout.group_leaders)
            self._start_worker(layout, sibling=True)
            if self.launch is not None:  # init's
                self.launch.drop()
            os.write(up, b"1")
        self._accept_signals()
        os.close(up)
        self.program.execute(paths.CELL, self._duties(0))

    def _run_parent(self, layout: Ancestors, up: int) -> None:
        """Run as the guest's parent: start CRIU, drive the restore and report the guest's state changes."""
        libc.set_name(FOSTER)
        if layout.leader == layout.parent:
            self._lead(layout)
        else:
            self.tty_control = None
        if layout.leads_group and layout.leader != layout.parent:
            os.setpgid(0, 0)
        self._fork_group_leaders(layout.group_leaders)
        if layout.joins:
            os.setpgid(0, layout.joins)
        self.step = "CRIU"
        self.launch = self._launch(layout)
        self._start_worker(layout, sibling=False)
        worker = self._await_worker(layout)
        self._accept_signals()
        if self.spec.users_parent:
            processes.take_real_ids(self.spec.facts.uid, self.spec.facts.gid)
        os.write(up, b"1")
        os.close(up)
        self.step = "restore"
        if worker is not None:
            parent.restore(self.spec, worker, self.control, self.tty_control, self.sandbox)
        self.program.execute(FOSTER, self._duties(self.spec.facts.pid))

    def _fork_group_leaders(self, pids: Iterable[int]) -> None:
        for pid in pids:
            processes.fork_placeholder(pid, self.program, self._accept_signals)

    def _accept_signals(self) -> Duties:
        """If this process stands for another process of a part's job, let the part signal it. Return a placeholder's duties."""
        if (placeholders := self.spec.placeholders) is not None and os.getpid() in placeholders.pids:
            processes.accept_signals(self.spec.facts.uid, self.spec.facts.gid)
            self.reports = placeholders.link
            return Duties(control=-1, reports=self.reports, signals=self.signals)
        return Duties(control=-1, signals=self.signals)

    def _fork_spawner(self, link: int, group: int) -> None:
        """Fork the process that creates a part's other placeholders, in process group ``group`` (0: a new one)."""
        if os.fork() == 0:
            try:
                os.setpgid(0, group)
                processes.accept_signals(self.spec.facts.uid, self.spec.facts.gid)
                self.program.execute(processes.STAND_IN, Duties(control=-1, reports=link, spawns=1, signals=self.signals))
            finally:
                os._exit(1)

    def _launch(self, layout: Ancestors) -> WorkerLauncher:
        facts = self.spec.facts
        groups = () if facts.groups is None else (facts.gid, *facts.groups)
        return WorkerLauncher(
            str(self.spec.criu_dir), layout.worker, layout.group, self.spec.img_fd, facts.uid, groups, self.sandbox, facts.stack_limit
        )

    def _start_worker(self, layout: Ancestors, *, sibling: bool) -> None:
        assert self.launch is not None
        self.launch.fork(self.worker_cgroup, sibling=sibling, pass_fds=self.spec.given_fds)
        if self.spec.placeholders is not None:  # only now are new PIDs taken from the cell's range
            self._fork_spawner(self.spec.placeholders.link, layout.group)

    def _wait_for_worker(self, layout: Ancestors, ready: int, up: int) -> Worker | None:
        """Wait until CRIU is ready. Return the worker if it is init's child, otherwise None."""
        os.close(up)
        if layout.host != INIT and os.read(ready, 1) != b"1":
            os._exit(1)  # whoever should have written has told the keeper why not
        os.close(ready)
        return self._await_worker(layout)

    def _await_worker(self, layout: Ancestors) -> Worker | None:
        if self.launch is None:
            return None
        worker = self.launch.worker()
        send_packet(self.control, messages.Worker(pid=layout.worker))
        return worker
