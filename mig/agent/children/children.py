"""The agent's part for the guest's children: it answers the keeper's messages about them, and forwards their deputies' signals."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial

from mig import timeouts, wire
from mig.agent.children import spawn
from mig.agent.children.awaited import AwaitedDeputies
from mig.agent.children.deputies import ChildDeputies
from mig.agent.children.missed_children import MissedChildren
from mig.agent.children.parent_death import ParentDeath
from mig.agent.children.reservations import Reservations
from mig.agent.children.signal_gap import GapWatch
from mig.agent.children.signal_order import fatal_mask, have_reported
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.deputy_link import DeputyLink
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import Life, Root
from mig.deputy.convert import Deputy
from mig.kernel import procfs
from mig.kernel.ptrace import HARMLESS_SIGNALS
from mig.messages import children, home
from mig.messages.children import MONITOR, AskPids, ChildSignal, Covered, ParentDeathSignal, Probed, Process, Processes
from mig.messages.message import read
from mig.pids import registry
from mig.tasks import POLL_S, poll

log = logging.getLogger(__name__)

_RETRY_S = 0.02
"""Seconds between two passes over the deputies while some do not match the last scan."""
_SETTLED_S = 1.0 - POLL_S / 2
"""The same while all match. The polls in between only look for a SIGSTOP."""
_CHECKED_PER_POLL = 400
_RETRIES = 10
_REPORT_POLL_S = 0.002
_MOST_LISTED = 1024
"""How many children ``mosps`` lists for one guest."""
_MOST_PROCESSES = 65536
"""How many processes of one scan home keeps track of."""


class Children:
    """The children of one guest. ``is_shutdown`` tells whether a signal only means that this machine is shutting down.

    ``warn`` takes a warning to print when the guest exits.
    """

    def __init__(
        self, guest: HomeGuest, keepers: Keepers, deputy: DeputyHandle, is_shutdown: Callable[[int], bool], warn: Callable[[str], None]
    ) -> None:
        self._warn = warn
        self._guest, self._keepers, self._deputy, self._is_shutdown = guest, keepers, deputy, is_shutdown
        self._deputies = ChildDeputies(self, guest.tasks)
        self._awaited = AwaitedDeputies(deputy, self._deputies, self.update, self.report_and_warn)
        self.signal_clock = self._deputies.clock
        self.signal_clock.on_collected = self._on_collected
        self._holding: KeeperLink | None = None
        """The keeper that waits for ``no more signals``."""
        self._is_collected = False
        self.reservations = Reservations(self.report_and_warn)
        self._epoch = 0
        """The epoch of the latest scan."""
        self._scanning_epochs: set[int] = set()
        """The epochs whose keepers scan; a keeper of an older version does not."""
        self._covered: tuple[int, list[int]] = 0, []
        self._joined = 0  # as of ``_covered``
        self._queued: list[ChildSignal] = []
        self._depths: dict[int, int] = {}
        """The number of ancestors of each process whose signal is queued, or may be repeated after a restart."""
        self._ordering: asyncio.Future[None] | None = None
        self._checkpoints: dict[int, tuple[set[int], list[ChildSignal]]] = {}
        """For each checkpoint, its processes and the signals that they have received since."""
        self._reported: set[str] = set()
        self._due, self._updating = asyncio.Event(), asyncio.Lock()
        self._retries = 0
        self.gap = GapWatch(guest, self._deputies, lambda: bool(self._epoch), self.report_and_warn)
        self._missed = MissedChildren(keepers, self._deputies, self._may_be_child, self.report_and_warn)
        deputy.before_replacing, deputy.warn = self.gap.watch, self.report_and_warn
        self.parent_death = ParentDeath(guest, keepers, deputy, self.forward, self.report_and_warn)
        self.on_scan: Callable[[Mapping[int, Process]], None] = lambda processes: None
        self._is_closed = self._has_missed_process = self._is_restarted = False

    async def run(self) -> None:
        """Keep the deputies and reservations up to date, until cancelled."""
        while True:
            self._due.clear()
            life = self._guest.life
            await self.update()
            self._retries = self._retries - 1 if self._deputies.missing() else 0
            if self._retries > 0:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_RETRY_S):
                        await self._due.wait()
            elif count := len(self._deputies.processes):
                is_due = partial(self._needs_pass, life, time.monotonic() + _SETTLED_S)
                await poll(is_due, POLL_S * (1 + round(count / _CHECKED_PER_POLL)), self._due)
            else:
                await self._due.wait()

    def _needs_pass(self, life: Life, deadline: float) -> bool:
        """Return whether :meth:`update` may have work that no event announces. ``life`` is the guest's state before the last pass."""
        if self._queued or self.gap.is_watching or self._deputy.has_originals or life is not self._guest.life:
            return True
        covered = len(self._covered[1]) - (MONITOR in self._covered[1][:1])
        return time.monotonic() > deadline or covered != len(self._deputies.processes) or not self._deputies.are_settled()

    async def update(self) -> None:
        """Give the processes of the latest scan their deputies, as far as that is possible now."""
        async with self._updating:
            if self._is_closed:
                return
            self.check_pids()
            await self._store()  # first: creating a deputy can take long
            if not self._deputy.has_originals:
                await self._deputies.update()
                self.gap.check()
                await self._store()
                self._guest.update(children=self._deputies.shown()[:_MOST_LISTED])
            elif self._deputy.link is not None:
                await self._deputy.collect_child_signals()
            self._send_covered()

    def _send_covered(self) -> None:
        """Tell the keeper which processes have deputies. One that was killed counts until its signal is sent."""
        epoch, waiting = self._guest.life.epoch, {m.pid for m in self._queued}.intersection(self._covered[1])
        if epoch == self._epoch or (self._can_send and not self._is_restarted):  # a restart revives processes that have no deputy
            self._joined = self._deputies.joined
            monitor = [MONITOR] if self._deputies.script_monitor.deputy is not None else []
            before, self._covered = self._covered, (epoch, sorted(waiting.union(self._deputies.covered(), monitor)))
            if self._covered != before:
                self._keepers.send(Covered(pids=self._covered[1]))

    def _may_be_child(self, pid: int, sig: int) -> bool:
        """Return whether a failed kill may have missed a child, other than as :attr:`gap` reports."""
        known = self._deputies.processes if self._epoch else self._guest.facts.tree
        return (self.reservations.has(pid) or pid in known) and not (sig and self.gap.covers(pid))

    def check_pids(self) -> None:
        """Report if processes at home have got PIDs from the guest's range."""
        if registry.take_overrun():
            self.report_and_warn(
                "processes at home have got PIDs from its range, so its children may have had the PID of another process; "
                "on all nodes, run: sysctl kernel.pid_max=4194304"
            )

    async def _store(self) -> None:
        pids = self._deputies.missing().union(*(pids for pids, _ in self._checkpoints.values()))
        if not self._epoch and self._guest.life.epoch:  # no scan has come yet
            pids.update(self._guest.facts.tree)
        try:
            await self.reservations.store(pids - {self._guest.pid})
        except OSError as e:
            self.report(f"the PIDs of its children cannot be reserved at home: {e}")

    async def wait_until_shown(self) -> None:
        """After a first move or split, wait briefly until the children have their new deputies, so that the caller can signal them."""
        if len(self._guest.facts.tree) == 1 or 1 not in self._scanning_epochs or self._deputy.has_originals or self._deputy.is_stopped():
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeouts.DEPUTY()):
                while (not self._epoch or self._deputies.has_work) and not self._guest.life.is_over:
                    self._due.set()
                    await asyncio.sleep(0.005)

    async def close(self) -> None:
        """End all child deputies; idempotent."""
        self._is_closed, self._deputies.processes = True, {}  # a pass that is under way creates no more
        self.gap.close()
        self._missed.close()
        async with self._updating:
            await self._deputies.end_all()

    async def release(self) -> None:
        """Release all PIDs, once the guest is gone. Raises ``OSError``."""
        self.reservations.release(lambda _: True)
        await self.reservations.store(())
        registry.take_overrun()

    # -- keepers ---------------------------------------------------------------------------------------------------------------

    def reserve_ahead(self) -> None:
        """Reserve the first cell's PID range in the background, while its host is reading the request."""
        self._guest.tasks.spawn(self.reservations.allocate_ahead(1, AskPids.first_of(self._guest.facts, registry.pid_max())))

    async def answer(self, k: KeeperLink, m: wire.Map) -> bool:
        """Handle the message if it is about children, and return whether it was."""
        match read(m, *children.FROM_KEEPER):
            case AskPids() as question:
                self._scanning_epochs.add(k.epoch)
                await k.send(await self.reservations.allocate(k.epoch, question))
                self._guest.tasks.spawn(self._missed.start())
            case Processes() as scan:
                if k.epoch == self._guest.life.epoch and not self._is_closed:
                    k.stops.note_scan(scan.serial)
                    self._on_scan(k.epoch, scan)
                    self._missed.on_scan(k)
            case Probed(pids=pids, from_file=from_file):
                self._on_probes(pids, from_file=bool(from_file))
            case children.Show(pids=named):
                self._guest.tasks.spawn(self._show(k, self.pids() if named is None else named))
            case ParentDeathSignal(sig=sig):
                if 0 <= sig < signal.NSIG and k.epoch == self._guest.life.epoch:
                    self.parent_death.set_signal(sig)
            case _:
                return False
        return True

    async def _show(self, k: KeeperLink, pids: list[int]) -> None:
        try:
            await self._awaited.wait(pids)
        finally:  # else the guest's output would wait for ever
            self._keepers.send_to(k, children.Shown())

    def _on_probes(self, pids: list[int], *, from_file: bool) -> None:
        """Warn, once, if a process that the guest has not found in its cell is alive here."""
        others = set(pids) - {self._guest.pid, *self.pids()} if not self._has_missed_process else ()
        if alive := [pid for pid in others if not procfs.has_exited(pid)]:
            self._has_missed_process = True
            missed = "has read the PID file of process {} and cannot see it" if from_file else "was told that process {} does not exist"
            what = f"on {self._guest.row.where} it {missed.format(min(alive))}, although that runs at home"
            self.report_and_warn(f"{what}; if it relies on PID files or waits for other programs, run it without moves or checkpoints")

    def _on_scan(self, epoch: int, scan: Processes) -> None:
        deputies = self._deputies
        if epoch != self._epoch:
            self._epoch, self._is_restarted = epoch, False
            deputies.forget_kills()
        known = deputies.processes | {p.pid: p for p in map(Process.from_map, scan.changed)}
        if (root := known.pop(self._guest.facts.pid, None)) is not None:
            deputies.root = root
            if self._guest.life.root is Root.ALIVE and (comm := os.fsdecode(root.comm[:15])) != self._guest.row.comm:
                self._guest.update(comm=comm)
                self._guest.publish()
        deputies.processes = {pid: known[pid] for pid in scan.pids[:_MOST_PROCESSES] if pid in known and 1 < pid < 1 << 22}
        self.on_scan(deputies.processes)
        self.reservations.advance(epoch, scan.first, scan.highest)
        if scan.overrun:
            self.report_and_warn(
                "it has started processes faster than its PID range was renewed, so some may have had the PID of another process; "
                "on all nodes, run: sysctl kernel.pid_max=4194304"
            )
        self.wake()

    def on_running(self, epoch: int) -> None:
        """The guest runs in the cell of ``epoch``. A keeper of an older version knows no child deputies, so there they end."""
        if epoch not in self._scanning_epochs:
            self._epoch, self._deputies.processes = epoch, {}
            self.reservations.release(lambda e: e < epoch)
            self.report_and_warn(
                f"{self._guest.row.where} runs an older version, which kills the processes that outlive the first one, gives children "
                "PIDs that may be in use, and hides the exit of its parent; update it"
            )
            if self._queued:
                self._queued.clear()
                self.report(f"signals for its children were lost, because {self._guest.row.where} runs an older version")
        self.wake()

    async def on_root_exit(self) -> None:
        """Give the processes that outlive the root their deputies, before the root's parent can look for them."""
        f = self._guest.facts
        if self._deputies.root is None:  # it exited before the first scan
            self._deputies.set_root(Process(pid=f.pid, ppid=f.ppid, pgid=f.pgid, sid=f.sid, uid=f.uid, comm=b"", args=b"", stopped=False))
        await self.update()

    @property
    def exist(self) -> bool:
        """Whether the guest had other processes than its root at the last scan, or else when it left home."""
        return bool(self._deputies.processes) if self._epoch else len(self._guest.facts.tree) > 1

    @property
    def were_spared(self) -> bool:
        """Whether there are children that the root's SIGKILL may not have been meant for, as it is if it went to their process group."""
        return self.exist and (self._deputy.has_originals or self._deputies.has_survivor)

    @property
    def have_living_deputies(self) -> bool:
        return bool(self._deputies.living())

    @property
    def is_root_group_alive(self) -> bool:
        """Whether a deputy in the root's process group is alive. kill(2) has signalled a whole group before any member has exited."""
        with contextlib.suppress(ProcessLookupError, IndexError):
            return os.getpgid(self._deputies.living()[0].deputy.pid) == self._deputies.root_group
        return False

    async def spawn_substitute(self) -> Deputy:
        """Have a child's deputy fork one that replaces the root's, which was killed. Raises ``OSError``."""
        async with self._updating:
            for creator in self._deputies.living():
                with contextlib.suppress(ProcessLookupError, ChildProcessError, ConnectionError):  # it was killed too
                    if procfs.status(creator.deputy.pid).gids[0] == self._guest.facts.gid:  # the agent's creations have another group
                        return await spawn.unnamed(creator, self._deputies.root_group)
        raise ProcessLookupError("no deputy is left that has its credentials")

    def on_keeper_closed(self, epoch: int) -> None:
        """Release the range of a cell whose move was aborted. That of a cell that has run is released by the next cell's first scan."""
        if epoch > self._guest.life.epoch:
            self._scanning_epochs.discard(epoch)
            self.reservations.release(lambda e: e == epoch)
            self.wake()

    def wake(self) -> None:
        """Start a pass over the deputies."""
        self._retries = _RETRIES
        self._due.set()

    # -- splits ----------------------------------------------------------------------------------------------------------------

    def pids(self) -> list[int]:
        """Return the children of the latest scan, including reverse deputies."""
        return list(self._deputies.processes)

    def link_of(self, pid: int) -> socket.socket | None:
        """Return the link to the deputy of child ``pid``, if it has one with that PID."""
        return self._deputies.link_of(pid)

    async def lend(self, pid: int, tree: Collection[int]) -> None:
        """Stop serving the deputy of a child that is about to be split off with the processes ``tree``."""
        async with self._updating:
            self._deputies.lend(pid, tree)

    def take_back(self, pid: int) -> None:
        """Serve that deputy again, because the split has failed."""
        self._deputies.take_back(pid)

    def give_away(self, pid: int, tree: Collection[int]) -> list[ChildSignal]:
        """Leave that deputy to the part's agent, and return the queued signals for the part's processes ``tree``."""
        self._deputies.give_away(pid)
        theirs, self._queued = [m for m in self._queued if m.pid in tree], [m for m in self._queued if m.pid not in tree]
        return theirs

    def signal_group(self, m: home.Signal) -> None:
        """Send a signal to the children in the process group in which the root has left."""
        self.forward(ChildSignal(pid=0, sig=m.sig, origin=m.origin))

    # -- checkpoints -----------------------------------------------------------------------------------------------------------

    def on_checkpoint(self, number: int, pids: Collection[int], kept: Collection[int]) -> None:
        """Reserve the PIDs of checkpoint ``number``: a restart revives processes that have exited since. ``kept``: older checkpoints."""
        members = set(pids)
        undelivered = [dataclasses.replace(m, sender=0) for m in self._queued if m.pid in members]
        self._checkpoints = {n: c for n, c in self._checkpoints.items() if n in kept} | {number: (members, undelivered)}
        self.wake()

    def on_restart(self, number: int) -> None:
        """The guest restarts from checkpoint ``number``, so its processes must get their signals since then again."""
        self._queued = list(self._checkpoints[number][1]) if number in self._checkpoints else self._queued
        self._is_restarted = True

    # -- as the owner of the deputies ------------------------------------------------------------------------------------------

    def root(self) -> DeputyLink | None:
        """See :class:`mig.agent.children.deputies.Owner`."""
        return self._deputy.link

    def watch(self, deputy: DeputyLink) -> None:
        """See :class:`mig.agent.children.deputies.Owner`."""
        self._deputy.watch(deputy)

    def is_scanned(self, pid: int) -> bool:
        """See :class:`mig.agent.children.deputies.Owner`."""
        is_waiting = any(m.pid == pid for m in self._queued)
        return not is_waiting and ((k := self._keepers.current) is None or k.stops.is_scanned(pid))

    def forward(self, m: ChildSignal) -> None:
        """Send a signal to the keeper, or queue it while the guest is being moved, dumped, stored or restarted."""
        if self._is_shutdown(m.sig):
            return
        without_sender = dataclasses.replace(m, sender=0)
        for pids, signals in self._checkpoints.values():
            if m.pid in pids:
                signals.append(without_sender)
        self._depths[m.pid] = len(self._deputies.ancestors(m.pid))
        self._queued.append(m if self._guest.life.is_reachable else without_sender)
        self.flush()
        self._due.set()

    def forward_stops(self) -> None:
        """Forward the SIGSTOP of each child deputy that has got one."""
        self._deputies.mirror_stops()

    @property
    def has_queued_signals(self) -> bool:
        """Whether a signal waits for the reports of other deputies."""
        return self._can_send and self.has_unsent_signals()

    def has_unsent_signals(self) -> bool:
        """See :class:`mig.agent.children.deputies.Owner`."""
        return bool(self._queued or self.signal_clock.has_waiting)

    @property
    def _can_send(self) -> bool:
        return self._guest.life.can_signal and self._guest.life.epoch in self._scanning_epochs

    def flush(self) -> None:
        """Send the queued signals, if they can be delivered now. For their order, see :mod:`mig.agent.children.signal_order`."""
        if self._can_send and (self._ordering is None or self._ordering.done()):
            if fatal_mask(self._queued):
                self._ordering = self._guest.tasks.supervise(self._send_after_ancestors)
            else:
                self._send_queued()

    async def _send_after_ancestors(self) -> None:
        while self._can_send and self._deputy.has_originals and self.root() is None:  # the root's signals wait for its deputy
            await asyncio.sleep(_RETRY_S)
        deadline, first_ticks = time.monotonic() + timeouts.DEPUTY(), dict[DeputyLink, int]()
        while self._can_send:
            root = self.root() if self._guest.life.root is Root.ALIVE else None
            ancestors = filter(None, [*self._deputies.above({m.pid for m in self._queued}), root])
            if have_reported(ancestors, fatal_mask(self._queued), first_ticks):
                break
            if time.monotonic() > deadline:
                what = "a signal may have reached a child before its parent, whose deputy did not run"
                self.report_and_warn(f"{what}; if it was meant for both, check whether the parent went on to its next command")
                break
            await asyncio.sleep(_REPORT_POLL_S)
        if self._can_send:
            self._send_queued()

    def _send_queued(self) -> None:
        self._queued.sort(key=lambda m: self._depths.get(m.pid, 0))
        for m in self._queued:
            self.send_signal(m)
        self._queued.clear()
        if self._is_collected:
            self._on_collected()
        self._depths = {pid: n for pid, n in self._depths.items() if any(pid in pids for pids, _ in self._checkpoints.values())}

    def send_signal(self, m: home.Signal | ChildSignal) -> None:
        """Send a signal for any process of the guest to the present keeper, and warn if that will drop its value."""
        self.parent_death.report_exit()  # a signal must not overtake an exit that has come before it
        if self._covered[0] != self._guest.life.epoch or self._deputies.joined != self._joined:
            self._send_covered()  # or the keeper would not recognize a signal to a group
        is_older = (k := self._keepers.current) is not None and not k.delivers_origins
        if is_older and m.origin is not None and m.origin.value:
            where = self._guest.row.where
            self.report_and_warn(f"signal {m.sig} has reached it without its value (sigqueue): {where} runs an older version; update it")
        if k is not None and m.sig in (signal.SIGSTOP, signal.SIGCONT):
            m = dataclasses.replace(m, serial=k.stops.next_for_child(m.pid) if isinstance(m, ChildSignal) else k.stops.next_for_root())
        if is_older and isinstance(m, ChildSignal) and not m.pid:
            for p in self._deputies.processes.values():
                if p.pgid == self._guest.facts.pgid:
                    self._keepers.send(ChildSignal(pid=p.pid, sig=m.sig))
        else:
            more = k is not None and k.confirms_signals and self.exist and m.sig not in HARMLESS_SIGNALS
            self._holding = k if more else self._holding
            self._keepers.send(dataclasses.replace(m, at=self.signal_clock.stamp(), more=more or None))

    def _on_collected(self) -> None:
        self._is_collected = bool(self._queued) and self._can_send  # then :meth:`_send_queued` calls this again
        if self._holding is not None and not self._is_collected:
            self._keepers.send_to(self._holding, home.NoMoreSignals())
            self._holding = None

    def report_and_warn(self, problem: str) -> None:
        """Make a problem that may affect the job's results both an event and a warning at its exit."""
        if problem not in self._reported:
            self._warn(problem)
        self.report(problem)

    def report(self, problem: str) -> None:
        """Make a problem an event, once."""
        if problem not in self._reported:
            self._reported.add(problem)
            self._guest.emit("error", "failed", error=f"{self._guest.name}: {problem}")
