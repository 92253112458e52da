"""The freeze of a move or checkpoint: find a moment at which the tree can be dumped, and resume the tree after a rollback."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
import time
from collections.abc import Iterable

from mig import losses, timeouts
from mig.cpu import compatibility, frames, programs
from mig.cpu.features import Abilities
from mig.criu import signals, timers, vdso
from mig.deputy import pending_signals, restart_syscalls, short_writes
from mig.deputy.pending_signals import DumpedSignals
from mig.errors import CannotMove, MoveFailed
from mig.faults import Fault, reach
from mig.inspect import backlog, device_users, faulted, sockets
from mig.kernel import eventfd, libc, priority, procfs, uring
from mig.kernel.cgroup import POLL, Cgroup
from mig.migration import unix_queues
from mig.migration.comparisons import Comparisons
from mig.migration.errors import Changed
from mig.migration.peer import Destination
from mig.migration.sandboxed_source import SandboxedSource
from mig.model import NodeInfo, ProcessFacts
from mig.network import options, socket_state, transient_states
from mig.network import sockets as inet
from mig.os_errors import suppress_unless_shortage

_RESET = "an unread error (ECONNRESET) of a unix socket, descriptor {fd} of process {pid}"


class Freezer:
    """The part of a move's source that freezes and thaws ``group``. ``pid`` is the PID of the tree's root on ``node``, this node."""

    def __init__(self, dest: Destination, group: Cgroup, facts: ProcessFacts, pid: int, node: NodeInfo) -> None:
        self.dest, self.group, self.facts, self.pid, self.node = dest, group, facts, pid, node
        self.sandbox = SandboxedSource()
        self._renumbered, self._warnings = False, list[str]()
        self._other_vdso, self._unsaved_state = False, ""
        self._resets: list[tuple[int, int]] = []  # by PID and descriptor
        self.targets: procfs.Targets = {}
        """The link targets of the frozen tree's descriptors."""
        self.calls: list[restart_syscalls.Call] = []
        self.signals = DumpedSignals()
        self.inet: dict[int, inet.Inet] = {}
        """The tree's TCP and UDP sockets at the last scan, by inode."""
        self.unix_rests: list[socket_state.Rest] = []
        """The options of the frozen tree's own unix sockets that CRIU does not save."""
        self.deadlines: dict[int, list[int]] = {}
        """The frozen tree's armed timerfds."""
        self.ignoring_trap: list[int] = []
        """The frozen processes that ignore SIGTRAP."""
        self.rings: dict[int, list[procfs.Descriptor]] = {}
        """The tree's io_uring descriptors, by PID."""
        self.used: dict[int, str] = {}
        """The CPU features that each process may be using, in text form."""
        self._takes_calls = self._is_raised = False

    def orphans(self) -> list[int]:
        """Return the processes that move with the tree although their parents have exited. Only a guest has any."""
        return []

    def members(self) -> list[int]:
        """Return all processes that move, zombies included."""
        return procfs.tree(self.pid, self.orphans())

    def uses(self) -> dict[int, Abilities]:
        """Return the CPU features that each process may be using, by its PID in the images. Empty if the original facts still hold."""
        raise NotImplementedError

    def unfit(self) -> str:
        """Return why the destination's CPU cannot run the programs and libraries that the tree has loaded by now, or "" if it can."""
        if not (each := self.uses()):
            return ""
        self.used, now = {p: a.text for p, a in each.items()}, programs.together(each)
        self.facts.uses = now.text
        return compatibility.against(now, self.dest.node, self.node, f"{self.facts.comm} ({self.facts.pid})")

    async def search_holders(self) -> None:
        """Run a search of :mod:`mig.inspect.late_holders` if the tree is at home. That it has exited is left to other checks."""
        raise NotImplementedError

    async def _wait_for_device_users(self) -> None:
        """Wait until the tree no longer depends on the device number of its files. Raises :class:`CannotMove` on timeout."""
        deadline, reasons = time.monotonic() + timeouts.BETWEEN(), self.facts.compares
        while self._renumbered and reasons:
            if time.monotonic() > deadline:
                raise CannotMove(f"{self.facts.comm} ({self.facts.pid}) cannot be moved to {self.dest.node.name} now", reasons=reasons)
            await asyncio.sleep(random.uniform(0.01, 0.05))
            reasons = await asyncio.to_thread(lambda: device_users.reasons(procfs.targets(self.members())))

    def listening(self) -> list[int]:
        """Return the ports on which the tree listens."""
        self.inet = inet.among(procfs.targets(self.group.procs()), self.inet)
        return inet.listening(self.inet.values())

    async def let_connect(self, ports: list[int]) -> None:
        """Wait briefly for handshakes in progress on these ports, where new connections are already held back. Their peers may never
        reply.
        """
        await reach(Fault.AT_GATE)
        deadline = time.monotonic() + timeouts.BETWEEN()
        while ports and time.monotonic() < deadline and await asyncio.to_thread(inet.half_open, self.pid, ports):
            await asyncio.sleep(POLL)

    async def freeze(self) -> None:
        """Freeze the tree, and record the system calls that CRIU will interrupt.

        If the tree is in a transient state that CRIU cannot dump, thaw it and retry. Raises ``MoveFailed`` if that state persists.
        """
        self._is_raised = True
        priority.group_high()
        limit, deadline = timeouts.BETWEEN(), 0.0
        with contextlib.closing(sockets.UnixDiag(self.pid)) as diag:
            while True:
                was_frozen = self._renumbered and self.group.is_freeze_requested()
                waiting = await short_writes.freeze(self.group)
                deadline = deadline or time.monotonic() + limit  # the first freeze may have waited as long for home
                self._wait_for_exiting()
                self.calls = restart_syscalls.interrupted(waiting)
                why, is_late = self._not_now(waiting, diag), time.monotonic() > deadline
                comparing = Comparisons(filter(self.may_compare, waiting if self._renumbered and not why else ()), self.group)
                if not why and not comparing:
                    return
                if comparing and (is_late or was_frozen or comparing.is_stopped() or not self.may_resume()):
                    self._risk_comparison(comparing.describe())
                    return
                self.calls, self.ignoring_trap = [], []  # without a dump, the kernel restarts the calls
                self.group.thaw()
                if is_late:
                    raise MoveFailed(f"for {limit:g} s {why}", hint="try again when that has passed")
                await reach(Fault.BETWEEN_FREEZES)
                await comparing.wait_until_run()
                await asyncio.sleep(random.uniform(0.001, 0.005))  # random, to avoid locking step with the program

    def _risk_comparison(self, why: str) -> None:
        """Raise :class:`CannotMove` if the move can wait, and otherwise keep a warning for the arrival."""
        if self.may_wait():
            hint = "try again while it runs and does other work"
            raise CannotMove(f"{self.facts.comm} ({self.facts.pid}) cannot be moved to {self.dest.node.name} now", reasons=[why], hint=hint)
        self._warnings.append(f"it had to move to {self.dest.node.name} although {why}; {losses.RUN_AGAIN}")

    def may_wait(self) -> bool:
        """Return whether the process may as well stay where it is."""
        return True

    def may_resume(self) -> bool:
        """Return whether the frozen tree may be thawed only to find a better moment."""
        return True

    def may_compare(self, call: restart_syscalls.Call) -> bool:
        """Return False for a call that is itself the reason for the move."""
        return True

    async def warn(self, text: str) -> None:
        """Give the guest's user a warning."""
        raise NotImplementedError

    def _not_now(self, waiting: list[restart_syscalls.Call], diag: sockets.UnixDiag) -> str:
        """Return why CRIU cannot dump the frozen tree in its current state, or "" if it can. For example, a vfork parent cannot be
        stopped.
        """
        if parent := restart_syscalls.in_vfork(waiting):
            return f"process {parent} has waited in vfork for its child's exec"
        in_calls = set() if self._takes_calls else {c.tid for c in waiting if c.nr >= 0}
        pids = self.group.procs()
        if p := faulted.first(pids, in_calls):
            return f"process {p} has been on the way to the signal of a fault"
        self.ignoring_trap, pending = signals.traps(pids)
        if pending:
            return f"process {procfs.inner(pending[0])} has had a pending SIGTRAP"
        if self._other_vdso and (p := vdso.first(pids)):
            return f"process {p} has been reading the clock, which another kernel does in another way"
        self.sandbox.check_unchanged(pids)
        self.targets = procfs.targets(pids)
        if found := eventfd.first_semaphore(self.targets):  # before Linux 6.5 only a frozen process can be examined
            who = f"process {procfs.inner(found[0], found[0])}"
            raise CannotMove(f"{who} has an eventfd that is a semaphore (descriptor {found[1]})", hint="it runs on where it is")
        if found := eventfd.first_large(self.targets):
            return f"process {procfs.inner(found[0])} has had a count of 2^32 or more in an eventfd (descriptor {found[1]})"
        self.deadlines = timers.deadlines(self.targets)
        self.rings = {p: uring.held(p) for p, its in self.targets.items() if uring.RING in its.values()}
        if self._renumbered and (compares := device_users.reasons(self.targets)):
            return compares[0]
        if p := uring.busy(self.rings):
            return f"process {p} has been using its io_uring"
        try:
            what = backlog.not_now(diag, pids)
        except (FileNotFoundError, ProcessLookupError):
            return ""  # its root has just ended, and its namespaces are gone: the dump will tell
        if not what:
            self._unsaved_state, self._warnings, self.unix_rests, self._resets = "", [], [], []
            self.inet = inet.among(self.targets, self.inet, self._check_unix)
            self._check_memfds()
            what = self._unsaved_state or transient_states.not_now(self.inet.values())
        if not what and compatibility.other_layout(self.dest.node, self.node) and (p := frames.any_in_handler(pids)):
            return f"process {p} has been in a signal handler, and {self.dest.node.name}'s CPU could not restore all registers at its end"
        return f"it has had {what}" if what else ""

    def _check_unix(self, s: socket.socket, pid: int, fd: int) -> None:
        """Note the state of a unix socket that the dump would change, and not save."""
        if s.getsockopt(socket.SOL_SOCKET, sockets.SO_PEEK_OFF) >= 0:
            self._unsaved_state = f"a peek offset (SO_PEEK_OFF) at descriptor {fd} of process {procfs.inner(pid)}"
            return
        if inet.has_error(s):
            self._note_reset(pid, fd)
        if any(e.key == self.targets[pid][fd] for e in self.facts.externals):
            return  # its channel carries what is unread
        elif unix_queues.has_ancillary_data(s):
            self._unsaved_state = f"a message with credentials or a timestamp at descriptor {fd} of process {procfs.inner(pid)}"
        elif kind := unix_queues.unsaved(s):
            self._risk_state(f"{kind} in the queue of a unix socket", pid, fd, "may misread")
        if changed := options.of_unix(s):
            self.unix_rests.append(socket_state.Rest(procfs.inner(pid), fd, changed))

    def _note_reset(self, pid: int, fd: int) -> None:
        if self.may_wait():
            self._unsaved_state = _RESET.format(fd=fd, pid=procfs.inner(pid))
        else:
            self._resets.append((pid, fd))

    async def discard_resets(self) -> None:
        """Clear the errors of unix sockets, on which a dump can fail. A rollback cannot set them again, so the warning comes at once."""
        for pid, fd in self._resets:
            with socket.socket(fileno=libc.pidfd_getfd(pid, fd)) as s:
                s.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            what = _RESET.format(fd=fd, pid=procfs.inner(pid))
            await self.warn(f"it had to move to {self.dest.node.name}, and gets end of file instead of {what}; {losses.RUN_AGAIN}")

    def _check_memfds(self) -> None:
        """Note the extended attributes of memfds, which CRIU does not save."""
        for pid, fd in ((pid, fd) for pid, its in self.targets.items() for fd, to in its.items() if to.startswith("/memfd:")):
            with suppress_unless_shortage():  # it was killed
                if any(name.startswith("user.") for name in os.listxattr(f"/proc/{pid}/fd/{fd}")):
                    self._risk_state("extended attributes on a memfd", pid, fd, "loses")

    def _risk_state(self, state: str, pid: int, fd: int, result: str) -> None:
        """Make the freeze wait until ``state`` has passed, or else keep a warning of the ``result`` for the arrival."""
        what = f"{state}, descriptor {fd} of process {procfs.inner(pid)}"
        if self.may_wait():
            self._unsaved_state = what
        else:
            self._warnings.append(f"it had to move to {self.dest.node.name}, and {result} {what}; {losses.RUN_AGAIN}")

    def _wait_for_exiting(self) -> None:
        """Wait until exiting processes have become zombies. They have left the cgroup and do not freeze, and CRIU can only dump them
        then.
        """
        deadline = time.monotonic() + timeouts.EXITING()
        members = set(self.group.procs())
        while time.monotonic() < deadline:
            if all(p in members or procfs.state(p) in (None, "Z", "X") for p in self.members()):
                return
            time.sleep(POLL)
        self.check_captured(self.members())

    def check_captured(self, pids: Iterable[int]) -> None:
        """Raise :class:`Changed` if one of these processes lives outside the group, where the freeze does not hold it."""
        for pid in set(pids).difference(self.group.procs()):
            if not procfs.is_dying(pid):
                raise Changed(f"its process {procfs.inner(pid)} has changed its cgroup during the move", hint="try again")

    async def block_signals(self) -> None:
        """After the commit, keep signals from killing the originals."""
        await asyncio.to_thread(pending_signals.block_all, self.group.procs())

    def thaw(self, *, stays_frozen: bool = False) -> None:
        """Restart the system calls that CRIU interrupted, and resume the tree unless it ``stays_frozen``."""
        calls = self.calls
        with contextlib.suppress(OSError):  # a shortage must not prevent the thaw
            frozen = set(self.group.procs())
            calls = [c for c in calls if c.pid in frozen]  # one that has left the group is in another call by now
        try:
            self.signals.give_back()
            while self.ignoring_trap:
                signals.ignore_trap(self.ignoring_trap.pop())
        finally:
            restart_syscalls.restart_and_thaw(calls, self.group.begin_to_freeze if stays_frozen else self.group.thaw)
