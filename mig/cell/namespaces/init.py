"""The making of a cell, from inside: what the keeper forks becomes pid 1 and its cast of stand-ins.

::

    keeper ── middle (unshares, waits) ── init, pid 1 (enters the cgroup, mounts, changes the root, reaps)
                                                        └─ leader, pid = home's session ── parent, pid = home's parent ── CRIU, guest
                                                                                                └─ leaders of process groups

Leader and parent may be one process, or init itself.  Is the parent pid 1 and the leader another, then the leader forks CRIU with
``CLONE_PARENT``: in the leader's session, but init's child, as the guest will be.

Everything needed later is imported by now: after the change of root, imports would come from another machine's files.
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
from mig.cell.namespaces import ancestors, mounts, parent, processes, terminal
from mig.cell.namespaces.ancestors import Family
from mig.cell.namespaces.criu_worker import Launch
from mig.cell.namespaces.parent import Desk, report, say
from mig.cell.namespaces.processes import fork_as
from mig.cell.namespaces.spec import CellSpec
from mig.criu.session import Worker
from mig.kernel import clocks, libc
from mig.kernel.cgroup import Cgroup
from mig.kernel.ready import readable
from mig.messages import cell as messages

INIT = 1


def run(spec: CellSpec, keeper: int, own: Cgroup, guest: Cgroup, control: socket.socket, desk: socket.socket) -> NoReturn:
    """The life of the forked process; never returns into the keeper's stack."""
    try:
        libc.pdeathsig()
        if os.getppid() == keeper:  # else it died before we could ask to die with it
            _middle(spec, own, guest, control, desk)
    finally:
        os._exit(1)


def _middle(spec: CellSpec, own: Cgroup, guest: Cgroup, control: socket.socket, desk: socket.socket) -> None:
    step = "namespaces"
    try:
        _close_others(spec, control, desk)
        os.setsid()
        os.chdir("/")  # pivot_root moves only those that stand at the old root
        if spec.network >= 0:
            libc.setns(spec.network, libc.CLONE_NEWNET)
            os.close(spec.network)
        remote = libc.CLONE_NEWUTS | libc.CLONE_NEWIPC if spec.mode == "remote" else 0
        libc.unshare(libc.CLONE_NEWNS | libc.CLONE_NEWPID | remote)
        # Also without an offset: a thread frozen inside the vdso of a time namespace is in the middle of reading a page that
        # only processes of time namespaces have, and would get SIGBUS elsewhere.  The other way round the vdso notices and starts again.
        clocks.offset_children(spec.clocks)
        alive, never = os.pipe()
        pid = os.fork()
        if pid:
            os.close(alive)
            libc.set_name("mig-cell-reaper")
            say(control, messages.Init(pid=pid))
            for fd in (control.fileno(), desk.fileno(), spec.img_fd, *spec.given_fds):
                os.close(fd)  # our copies would hide that all others are gone
            os.waitpid(pid, 0)
            os._exit(0)
        libc.pdeathsig()
        os.close(never)
        if readable(alive, seconds=0):
            os._exit(1)  # the middle, whose parent's pid says nothing in here, is gone already
        os.close(alive)
        own.add(0)  # ourselves; not the middle, which survives a kill of the cell by the moment that it takes to reap us
        libc.set_name(paths.CELL)
        step = "setup"
        Init(spec, guest.path, control, desk).run()
    except Exception as e:
        report(control, step, e)


def _close_others(spec: CellSpec, control: socket.socket, desk: socket.socket) -> None:
    """A descriptor of the keeper's that stays open here is one whose other side never sees it end."""
    keep = {0, 1, 2, control.fileno(), desk.fileno(), spec.img_fd}
    keep |= {*spec.given_fds, *([spec.network] if spec.network >= 0 else [])}
    edges = sorted(keep)
    for a, b in zip(edges, [*edges[1:], 1 << 32], strict=True):
        if b - a > 1:
            libc.close_range(a + 1, b - 1)


class Init:
    """Pid 1 of the cell, and, in forked copies, the stand-ins."""

    def __init__(self, spec: CellSpec, guest_cgroup: Path, control: socket.socket, desk: socket.socket) -> None:
        self.spec = spec
        self.guest_cgroup = guest_cgroup
        self.control = control
        self.desk_sock = desk
        self.desk: Desk | None = None
        self.launch: Launch | None = None
        self.slave = -1
        self.root = ""
        self.step = "setup"

    def run(self) -> None:
        """Set the cell up and serve; returns only by an exception, which it reports itself."""
        try:
            self._run()
        except Exception as e:
            report(self.control, self.step, e)

    def _run(self) -> None:
        spec = self.spec
        processes.deaf()
        self.step = "mounts"
        if spec.mode == "remote" and spec.facts.hostname:
            socket.sethostname(spec.facts.hostname)
        self.root = mounts.furnish(spec, self.guest_cgroup)
        self.step = "terminal"
        for tty in spec.terminals:
            master = terminal.make(self.root, tty, spec.facts.uid)
            say(self.control, messages.Terminal(id=tty.id), master)
            os.close(master)
            if tty is spec.led_terminal:
                self.slave = terminal.open_slave(self.root, tty.index)
        self.step = "family"
        cast = ancestors.plan(spec.facts, int(Path("/proc/sys/kernel/pid_max").read_text()))
        ready, up = os.pipe()
        self._cast(cast, up)
        self.step = "CRIU"
        worker = self._await(cast, ready, up)
        self.step = "root"
        if spec.mode == "remote":
            mounts.enter(self.root)
        say(self.control, messages.Pivoted())
        self.step = "restore"
        if worker is not None:
            parent.restore(spec, worker, self.control, self.desk)
        self._let_go()
        parent.attend(spec.facts.pid, self.control, self.desk, leader=cast.leader if spec.led_terminal is not None else 0)

    # -- the cast --------------------------------------------------------------------------------------------------------------

    def _cast(self, cast: Family, up: int) -> None:
        """Fork leader and parent, as far as init is not that itself; they fork the rest."""
        if cast.parent == INIT:
            self.launch = self._launch(cast)
        if cast.leader == INIT:
            self._lead(cast)
        if cast.host == INIT:
            assert self.launch is not None  # the parent is init, or it would be the host
            self._stand_ins(cast.stand_ins)
            self._start_worker(self.launch, sibling=False)
        elif cast.leader in (0, INIT, cast.parent):
            self._fork(cast.parent, lambda: self._be_parent(cast, up))
        else:
            self._fork(cast.leader, lambda: self._be_leader(cast, up))

    def _fork(self, pid: int, life: Callable[[], None]) -> None:
        if fork_as(pid) == 0:
            try:
                life()
            except Exception as e:
                report(self.control, self.step, e)
            finally:
                os._exit(1)

    def _lead(self, cast: Family) -> None:
        """Become the session's leader, and the owner of its terminal."""
        os.setsid()
        if self.slave >= 0:
            fcntl.ioctl(self.slave, termios.TIOCSCTTY, 0)
            self.desk = Desk(self.desk_sock, terminal.Foreground(self.slave, self.spec.facts.pgid, cast.background))

    def _be_leader(self, cast: Family, up: int) -> None:
        """A leader that is not the parent."""
        self._lead(cast)
        if cast.parent != INIT:
            self._fork(cast.parent, lambda: self._be_parent(cast, up))
        else:
            assert self.launch is not None  # init's
            self._stand_ins(cast.stand_ins)
            self._start_worker(self.launch, sibling=True)
            self.launch.drop()
            os.write(up, b"1")
        os.close(up)
        self._let_go()
        parent.attend(0, self.control, self.desk)

    def _be_parent(self, cast: Family, up: int) -> None:
        """The foster parent."""
        libc.set_name("mig-foster")
        if cast.leader == cast.parent:
            self._lead(cast)
        else:
            self.desk = None
        if cast.leads_group and cast.leader != cast.parent:
            os.setpgid(0, 0)
        self._stand_ins(cast.stand_ins)
        if cast.joins:
            os.setpgid(0, cast.joins)
        self.step = "CRIU"
        launch = self._launch(cast)
        self._start_worker(launch, sibling=False)
        worker = launch.worker()
        say(self.control, messages.Worker(pid=cast.worker))
        os.write(up, b"1")
        os.close(up)
        self.step = "restore"
        parent.restore(self.spec, worker, self.control, self.desk)
        self._let_go()
        parent.attend(self.spec.facts.pid, self.control, self.desk)

    def _stand_ins(self, pids: Iterable[int]) -> None:
        for pid in pids:
            processes.stand_in(pid)

    def _launch(self, cast: Family) -> Launch:
        facts = self.spec.facts
        groups = () if facts.groups is None else (facts.gid, *facts.groups)
        return Launch(str(self.spec.criu_dir), cast.worker, cast.group, self.spec.img_fd, facts.uid, groups)

    def _start_worker(self, launch: Launch, *, sibling: bool) -> None:
        launch.fork(sibling=sibling, pass_fds=self.spec.given_fds)

    def _await(self, cast: Family, ready: int, up: int) -> Worker | None:
        """Until CRIU stands ready; the worker, if it is ours."""
        os.close(up)
        if cast.host != INIT and os.read(ready, 1) != b"1":
            os._exit(1)  # whoever should have written has told the keeper why not
        os.close(ready)
        if self.launch is None:
            return None
        worker = self.launch.worker()
        say(self.control, messages.Worker(pid=cast.worker))
        return worker

    def _let_go(self) -> None:
        """The ends of the guest's pipes: EOF and SIGPIPE must arise when the guest closes its own."""
        for fd in (*self.spec.given_fds, self.spec.img_fd):
            os.close(fd)
