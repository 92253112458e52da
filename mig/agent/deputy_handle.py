"""The guest's process at home: its conversion into the deputy, and the remains of the original that still hold memory."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from mig import paths, timeouts
from mig.agent.children import spawn
from mig.agent.children.originals import Originals
from mig.agent.deputy_link import DeputyLink
from mig.agent.exit_latch import ExitLatch
from mig.agent.move import held_memory
from mig.deputy import link, pending_signals, release_locks
from mig.deputy.convert import Deputy, DeputyError
from mig.deputy.helper import Helper
from mig.deputy.starvation import Starvation
from mig.errors import MigError
from mig.kernel import fifo, filelocks, libc, procfs, tty_devices
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import TraceeDied
from mig.messages.children import ChildSignal
from mig.migration import robust_locks, starter
from mig.model import ProcessId
from mig.network import sockets
from mig.tasks import Tasks

if TYPE_CHECKING:
    from mig.agent.move.home_source import HomeSource

log = logging.getLogger(__name__)

_NO_DEATH_SIGNAL = 157, libc.PR_SET_PDEATHSIG, 0  # prctl
_ORDERING_CALLS = (47,), (72,), (56, 0x10F00), (60,), (233,)
"""recvmsg, fcntl, clone of a thread, exit and epoll_ctl: what a deputy needs for the exit latch and the signal barrier."""


class DeputyHandle:
    """Controls the deputy of process ``pid``. Calls ``on_signal`` for each signal to forward, and ``on_death`` once the deputy is gone.

    ``holder`` is the PID of the process that holds the original's memory, or 0. ``on_child_signal`` gets the signals that are sent to the
    originals of the guest's children, and ``on_originals_gone`` is called when deputies can take their PIDs.
    """

    def __init__(
        self, pid: int, on_signal: Callable[[link.Signal], None], on_death: Callable[[], None],
        on_child_signal: Callable[[ChildSignal], None], on_originals_gone: Callable[[], None],
    ) -> None:  # fmt: skip
        self._on_child_signal, self._on_originals_gone = on_child_signal, on_originals_gone
        self._originals: Originals | None = None  # of the members, while they are held
        self.pid, self.on_signal, self.on_death = pid, on_signal, on_death
        self.holder = 0
        self.before_exit: Callable[[int, bool], Awaitable[None]] | None = None
        """Called with the root's wait status before the deputy exits, and with whether other processes live on."""
        self.before_replacing: Callable[[list[int]], Awaitable[None]] | None = None
        """Called with the originals of the guest's children before their last signals are collected."""
        self.watch: Callable[[DeputyLink], None] = lambda deputy: None
        """Adds a deputy to the signal barrier."""
        self._may_watch = False
        self.warn: Callable[[str], None] = log.warning
        self._in_place = asyncio.Event()
        self._deputy: DeputyLink | None = None
        self._latch, self._tasks = ExitLatch(pid), Tasks()
        self._early_stop = 0  # the signal that has stopped the guest before we had its deputy
        self._frozen: Cgroup | None = None  # the original, only where the conversion to a deputy failed
        self._members: held_memory.HeldMembers | None = None  # of the tree that left home, while their memory is served

    @property
    def link(self) -> DeputyLink | None:
        """The link to the deputy, while that exists."""
        return self._deputy if self._deputy is not None and not self._deputy.gone.is_set() else None

    @property
    def has_originals(self) -> bool:
        """Whether the originals of the guest's children still occupy their PIDs."""
        return not self._in_place.is_set() or self._originals is not None

    async def convert(self, source: HomeSource, title: str | None = None) -> None:
        """After the commit, convert the original into the deputy and kill its descendants. If that fails, the original stays frozen.

        ``title``: see :class:`mig.messages.converter.Convert`.
        """
        holds = source.carrier.mode != "full"
        served = _terminals_served(source.group.procs())
        try:
            await release_locks.hand_over_all(source.group.procs(), source.home.resources.locks)
            await held_memory.keep_exit_writes(source)
            await robust_locks.disown(source.group.procs(), source.carrier)
            await self._keep_members(source)
            deputy = await self._convert(source, holds, title)
            if self._originals is not None:
                self._originals.forget_dead()
            self.holder = deputy.holder or 0
            self._deputy = DeputyLink(deputy, self.on_signal, self.on_death)
            self._close_files(self._deputy)
            for fd in [*(fd for fd, _ in fifo.named(self.pid)), *sockets.descriptors(self.pid)]:
                self._deputy.close_descriptor(fd)  # the agent has them, until the guest is at home again
            source.leave_group()
            self._tasks.spawn(self._order_events(holds_exit=True))
            if self._early_stop:
                self._deputy.stop(self._early_stop)
        except (MigError, OSError) as e:
            if procfs.state(self.pid) in (None, "Z"):
                self.on_death()
                with contextlib.suppress(OSError):
                    await asyncio.to_thread(held_memory.end_group, source.group)
            else:
                log.error("process %d could not be converted to a deputy, so it stays frozen: %s", self.pid, e)
                self._frozen = source.group
                what = f"its original at home could not become its deputy ({e}), so it gets no signals from there"
                self.warn(f"{what}, and its parent sees status 137 however it exits; judge it by its output")
        finally:
            self._in_place.set()
            self._on_originals_gone()
            for fd in served:
                os.close(fd)

    def adopt(self, deputy: Deputy, *, holds_exit: bool = False) -> None:
        """Take over the deputy that the process had as the child of another guest. ``holds_exit``: its real parent is at home."""
        self._in_place.set()
        try:
            self._deputy = DeputyLink(deputy, self.on_signal, self.on_death)
            self._tasks.spawn(self._order_events(holds_exit=holds_exit))
            if self._early_stop:
                self._deputy.stop(self._early_stop)
        except ProcessLookupError:
            self.on_death()
        self._on_originals_gone()

    def replace_starter(self, link: socket.socket) -> None:
        """After the commit of a start by exec, have the ``mosrun`` behind ``link`` become the deputy."""
        with open(paths.libexec() / "deputy", "rb", buffering=0) as program, contextlib.suppress(ConnectionError):  # it was killed
            socket.send_fds(link, [starter.DEPUTY], [program.fileno()])  # atomic: a packet
        self.adopt(Deputy(self.pid, link.dup(), -1), holds_exit=True)

    async def _order_events(self, *, holds_exit: bool) -> None:
        """Add the deputy to the signal barrier, and with ``holds_exit`` set its exit latch."""
        try:
            is_filtered = procfs.has_own_filter(self.pid)
            self._may_watch = not is_filtered or await asyncio.to_thread(spawn.filters_allow, self.pid, *_ORDERING_CALLS)
            if self._may_watch and (deputy := self.link) is not None:
                self.watch(deputy)
                if holds_exit:
                    await deputy.hold_exit(self._latch)
        except OSError as e:
            log.info("the deputy has no exit latch: %r", e)
            self._latch.release()

    def release_exit(self) -> None:
        """Let the parent reap the deputy once it has exited (:mod:`mig.agent.exit_latch`). Idempotent."""
        self._latch.release()

    async def _convert(self, source: HomeSource, holds: bool, title: str | None) -> Deputy:
        """Run the conversion, and retry once if it was rolled back: the converter may have been killed."""
        assert source.converter is not None
        what = self.pid, str(source.group.path), source.signals.left(self.pid)
        try:
            return await source.converter.convert(*what, hold=holds, title=title)
        except DeputyError as e:
            if not e.rolled_back:
                raise
            log.warning("%s; retrying with another converter", e)
        with Helper() as another:
            return await another.convert(*what, hold=holds, title=title)

    async def _keep_members(self, source: HomeSource) -> None:
        """Kill the original's descendants. If the memory of any is still to be sent, all stay frozen until then."""
        if not (descendants := (tree := procfs.tree(self.pid))[1:]):
            return
        self._originals = Originals(tree)
        if source.held_members() & set(descendants):
            await asyncio.to_thread(held_memory.cancel_death_signals, source)
            self._members = held_memory.HeldMembers(descendants)
            await asyncio.to_thread(pending_signals.block_all, descendants)
            await self.collect_child_signals()
        else:
            await self._collect_last_signals()
            self._originals = None
            for p in descendants:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(p, signal.SIGKILL)

    async def _collect_last_signals(self) -> None:
        if self._originals is not None and self.before_replacing is not None:
            await self.before_replacing(self._originals.pids)
        await self.collect_child_signals()

    async def collect_child_signals(self) -> None:
        """Pass on the signals that the originals of the guest's children have received."""
        if self._originals is not None:
            for m in await asyncio.to_thread(self._originals.collect):
                self._on_child_signal(m)

    def _close_files(self, deputy: DeputyLink) -> None:
        """Close the deputy's regular files, except for standard streams without a lock.

        The guest has them through the file server. The deputy would keep them locked, allocated or busy after the guest's close.
        """
        locked = {fd for fd, _ in filelocks.locked(self.pid)}
        for fd, target in procfs.targets([self.pid]).get(self.pid, {}).items():
            if (fd > 2 or fd in locked) and target.startswith("/") and os.path.isfile(f"/proc/{self.pid}/fd/{fd}"):
                deputy.close_descriptor(fd)

    async def kill_members(self) -> None:
        """Kill the original's frozen descendants, once their memory is not needed or their pipe ends must close. Idempotent."""
        if self._members is not None:
            await self._collect_last_signals()
            if self._originals is not None:
                self._originals.close()
            await self._members.end()
            self._originals = None
            self._on_originals_gone()

    async def release_memory(self) -> None:
        """Free all memory that is held for the guest, which has all of it or never will."""
        try:
            await self.kill_members()
        finally:
            await held_memory.release(self.holder, self._deputy)
            self.holder = 0

    async def reach(self, to: int | bytes, kind: int) -> socket.socket:
        """Connect as :meth:`DeputyLink.reach` does. Waits for the conversion first, because the guest already runs during it."""
        await self._in_place.wait()
        if self._deputy is None:
            raise ProcessLookupError("the guest has no deputy at home")
        return await self._deputy.reach(to, kind)

    async def cancel_death_signal(self) -> None:
        """Call :meth:`DeputyLink.cancel_death_signal` after the conversion. Raises ``OSError`` if that might kill the deputy."""
        await self._in_place.wait()
        with contextlib.suppress(ProcessLookupError, TraceeDied):
            is_filtered = procfs.has_own_filter(self.pid)
            if self.link is not None and is_filtered and not await asyncio.to_thread(spawn.filters_allow, self.pid, _NO_DEATH_SIGNAL):
                raise PermissionError("its seccomp filter forbids that")
            if (deputy := self.link) is not None:
                deputy.cancel_death_signal()

    def is_stopped(self) -> bool:
        """Return whether the deputy is stopped by a signal."""
        return self._deputy is not None and procfs.state(self.pid) == "T"

    def stop(self, sig: int) -> None:
        """Stop the deputy with the signal that has stopped the guest."""
        if self._deputy is not None:
            self._deputy.stop(sig)
        else:
            self._early_stop = sig

    def resume(self) -> None:
        """Continue the deputy if it is still stopped only because the guest was."""
        self._early_stop = 0
        if self._deputy is not None:
            self._deputy.resume()

    def close_descriptors(self, pids_fds: list[list[int]]) -> None:
        """Close those of these [pid, fd] pairs that are the deputy's, because the guest has closed them."""
        if self._deputy is not None:
            for p, fd in pids_fds:
                if p == self.pid:
                    self._deputy.close_descriptor(fd)

    def substitute(self, deputy: Deputy) -> None:
        """Continue with ``deputy`` in place of one that was killed. Raises ``OSError``."""
        killed, self._deputy = self._deputy, DeputyLink(deputy, self.on_signal, self.on_death)
        self.pid = deputy.pid
        if killed is not None:
            killed.close()

    async def hand_over(self, status: int) -> ProcessId:
        """Make the deputy exit with this wait status, and return its successor, which holds none of its files.  Raises ``OSError``."""
        if (deputy := self.link) is None:
            raise ProcessLookupError("it has no deputy")
        self.release_exit()
        held = list(procfs.descriptors(self.pid))
        if self.is_stopped():  # the root was killed while it was stopped
            deputy.kill(signal.SIGCONT)
        successor = await deputy.hand_over(status)
        if self.before_exit is not None:
            await self.before_exit(status, True)
        self.pid = successor.pid
        for fd in held:
            deputy.close_descriptor(fd)
        if self._may_watch:
            self.watch(deputy)
        return successor

    async def end(self, status: int) -> None:
        """Make the deputy exit with this wait status, and wait until it has."""
        if self.before_exit is not None:
            await self.before_exit(status, False)
        if self._deputy is not None:
            self._deputy.end(status)
            starvation = Starvation(self.pid)
            while True:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._deputy.gone.wait(), timeouts.DEPUTY_ENDED())
                    return
                if status == signal.SIGKILL or not (starvation.lasts() or self.is_stopped()):
                    break
                if self.is_stopped():  # the guest has exited before the SIGSTOP could reach it
                    self._deputy.kill(signal.SIGCONT)
            log.warning("the deputy does not exit with status %#x, and is killed", status)
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        elif self._frozen is not None:
            self._frozen.kill()
            self._frozen.remove()

    def close(self) -> None:
        """Close the link without ending the deputy."""
        self._tasks.cancel()
        if self._deputy is not None:
            self._deputy.close()


def _terminals_served(pids: list[int]) -> list[int]:
    """Return duplicates of the pty masters that these processes hold.

    Closing the last master hangs the terminal up, which kills its session leader unless that blocks signals. The original blocks them
    only once it is the deputy.
    """
    copies = []
    for pid in pids:
        for fd in procfs.descriptors(pid):
            with contextlib.suppress(OSError):
                if os.stat(f"/proc/{pid}/fd/{fd}").st_rdev == tty_devices.DEV_PTMX:
                    copies.append(libc.pidfd_getfd(pid, fd))
    return copies
