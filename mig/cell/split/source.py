"""The source's side of a split: one subtree of a guest leaves its cell, and its root becomes a reverse deputy there.

The subtree is frozen in a child of the guest's cgroup. The rest of the guest is frozen only while the cut is checked. Unread data stays in
the pipes of the cell, where the reverse deputy finds it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import socket
from functools import partial

from mig import wire
from mig.agent.move.home_source import leave
from mig.cell.host_source import HostSource
from mig.cell.resources.services import Connect
from mig.cell.split.descendants import DescendantSignals
from mig.cell.split.survey import Survey
from mig.cell.write_back import write_back
from mig.cpu.features import Abilities
from mig.criu import file_offsets, images
from mig.deputy import restart_syscalls
from mig.deputy.helper import Helper
from mig.errors import MigError
from mig.faults import Fault, reach
from mig.homefs import ioctls
from mig.homefs.client import prefetch
from mig.inspect import sockets
from mig.inspect.cut import Cut, Route
from mig.kernel import pidfd, procfs
from mig.kernel.cgroup import Cgroup
from mig.memory.modes import WORTH_PRECOPY
from mig.messages import departure, home
from mig.messages.split import HoldPart, LateSignal, SyncPart
from mig.migration import robust_locks
from mig.migration.errors import Changed
from mig.migration.journal import BEGIN
from mig.migration.machine import Outcome, Step
from mig.migration.peer import Destination
from mig.migration.source import SourceBase
from mig.model import External

log = logging.getLogger(__name__)

PLAN = [s for s in Step if s is not Step.LOCKS]
"""The steps of a split. A subtree that has a locked file open or mapped is refused."""
_GROUP = "part"
_MODES = {Route.FROM_REST: 1, Route.TO_REST: 2, Route.TO_REST_WITH_OTHERS: 2}
"""``enum mode`` of ``reverse.c``."""


class SplitSource(HostSource):
    """The steps of one split of the subtree that ``survey`` has described. ``connect`` opens a connection to the guest's agent."""

    def __init__(self, survey: Survey, order: departure.Move, connect: Connect) -> None:
        # No memory may stay behind: the part must not depend on this node, and its root's memory goes with the conversion.
        is_small = order.memory[0] == "auto" and survey.facts.rss < WORTH_PRECOPY
        mode = "full" if is_small or order.memory[0] == "full" else "pre-copy-only"
        super().__init__(survey.keeper, Destination(order.to), order.request, (mode, order.memory[1]))
        self._survey, self._connect = survey, connect
        self.facts, self.pid, self.group = survey.facts, survey.here, Cgroup(self.group.path / _GROUP)
        self._cut = Cut()
        self._dumped_pids: dict[int, int] = {}
        """The PID in the cell of each dumped process, by its host PID."""
        self._offsets: dict[int, tuple[int, int, int]] = {}
        """Host PID, descriptor and position of each shared file, by its index in the part's facts."""
        self._converter: Helper | None = None
        self._link: tuple[socket.socket, int] | None = None
        """The connection for the reverse deputy's link, and its external ID."""

    def orphans(self) -> list[int]:
        """Return no process: a descendant whose parent exits is no longer part of the subtree."""
        return []

    def guest_cpu_s(self) -> float:
        """Return the CPU seconds of the subtree."""
        return procfs.cpu_s_of(self.group.procs())

    def cpu_used(self) -> float:
        """Return the CPU seconds used by the keeper and its helpers, excluding the whole guest."""
        return procfs.cpu_s(os.getpid(), but=self.keeper.guest.pids())

    def uses(self) -> dict[int, Abilities]:
        """Return the CPU features that each process of the subtree may be using, by in-cell PID."""
        inside = self._numbers().values()
        return {pid: abilities for pid, abilities in super().uses().items() if pid in inside}

    def late_signals(self) -> list[tuple[int, int]]:
        """Return those of the descendants if home is older. Otherwise they go through home, as the root's do by its reverse deputy."""
        return [] if self._survey.home_takes_signals else [(pid, sig) for pid, sig in super().late_signals() if pid != self.facts.pid]

    def _numbers(self) -> dict[int, int]:
        tree = set(procfs.tree(self.pid))
        return {p: inner for p, inner in self.guest.numbers().items() if p in tree}

    async def do(self, step: Step) -> None:
        """Do one step of :data:`PLAN`."""
        match step:
            case Step.CAPTURE:
                self.group.create()
                self.guest.part = self.group
                self.group.capture(lambda: procfs.tree(self.pid))
            case Step.HOLD:
                await self._look_up((await self.keeper.ask_agent(HoldPart(), departure.Held)).misnamed)
            case Step.FREEZE:
                self.keeper.held = True
                await self._freeze()
            case Step.DUMP:
                await self._dump()
            case Step.DRAIN:
                await self.proxies.share_outputs()
                self.prepared.sync()
                if renamed := set((await self.keeper.ask_agent(SyncPart(), departure.Expired)).misnamed) - self.misnamed:
                    raise Changed(f"{min(renamed)} was renamed or replaced at home in the middle of the move", hint="try again")
                self._knows = True
            case _:
                await super().do(step)

    async def undo(self, step: Step) -> None:
        """Undo one step."""
        match step:
            case Step.CAPTURE:
                self._leave_group()
            case Step.FREEZE:
                self.thaw()
            case Step.HOLD | Step.DRAIN:
                pass  # the agent releases the signals when it learns the outcome
            case _:
                await super().undo(step)

    async def _ask(self) -> None:
        self._converter = Helper()
        connection = await self._connect(kind="service", id=self.facts.pid)
        self._link = connection, -1
        self._link = connection, home.Reached.from_map(await wire.arecv(connection)).id
        await self.choose_carrier(self.keeper.node, self._numbers, record_locks=False)
        me = pidfd.identity(os.getpid())
        self.journal.write(BEGIN, pid=self.pid, keeper=me.pid, keeper_start=me.start, to=dataclasses.asdict(self.dest.node))
        used = await asyncio.to_thread(prefetch.used, procfs.tree(self.pid))
        await self.prepare(self.request, used, self.prepared.cell.init_pid)

    def _not_now(self, waiting: list[restart_syscalls.Call], diag: sockets.UnixDiag) -> str:
        """Return why the subtree cannot be dumped at this moment, or "". The service connections of the rest do not matter."""
        return SourceBase._not_now(self, waiting, diag)

    async def _freeze(self) -> None:
        await self.freeze()
        if strays := set(self.group.procs()).difference(procfs.tree(self.pid)):
            raise Changed(f"the parent of process {procfs.inner(min(strays))} exited while the move was prepared", hint="try again")
        if why := self.unfit():
            raise Changed(why, hint="try again")
        survey = self._survey
        async with survey.rest_frozen():
            await reach(Fault.AT_CUT)
            now = self._cut = await survey.look(survey.cut.pipes)
            if now.reasons:
                raise Changed("it changed while the move was prepared", reasons=now.reasons, hint="try again")
            has_same_pipes = all(_is_alike(route, survey.cut.pipes.get(key)) for key, route in now.pipes.items())
            if not has_same_pipes or not await asyncio.to_thread(self._settle_offsets, now):
                raise Changed("it began to share another pipe or file while the move was being prepared", hint="try again")

    def _settle_offsets(self, now: Cut) -> bool:
        """Record the position of each shared file. Return False if one of them is new."""
        for index, (pid, fd) in self._survey.shared_offsets(now).items():
            if index is None or index not in self._survey.files:
                return False
            with pidfd.borrowed(pid, fd) as copy:
                self._offsets[self._survey.files.index(index)] = pid, fd, ioctls.settle(copy)[0]
        return True

    async def _dump(self) -> None:
        await asyncio.to_thread(write_back, list(self.targets))
        self.started = self.prepared.withdraw_start_times(procfs.targets(self.guest.pids()))
        try:
            with self.keeper.criu_crash.risked(), self.keeper.tracers.dumping():
                await self.dump(self.facts.pid, f"{self.prepared.cell.freezer}/{_GROUP}")
        finally:
            self.prepared.restore_start_times(self.started)
        await asyncio.to_thread(self._mark_offsets)
        self.keeper.withheld.give_back(self.img)
        images.restart_interrupted(self.img, [dataclasses.replace(c, tid=procfs.inner(c.pid, c.tid)) for c in self.calls])
        self._dumped_pids = self._numbers()
        self.signals.read(self._dumped_pids, partial(images.pending_signals, self.img), partial(images.will_stop, self.img))

    def _mark_offsets(self) -> None:
        with contextlib.ExitStack() as copies:
            shared = {
                i: file_offsets.Shared(copies.enter_context(pidfd.borrowed(pid, fd)), position, contended=True)
                for i, (pid, fd, position) in self._offsets.items()
            }
            file_offsets.mark(self.img, shared, self.targets)

    # -- after the commit ------------------------------------------------------------------------------------------------------

    async def settled(self, outcome: Outcome) -> None:
        """Conclude the split. If the part has arrived, replace its originals with the reverse deputy; raises if that fails."""
        try:
            if outcome is Outcome.ARRIVED:
                await self._replace()
        finally:
            self.keeper.held = False
            await SourceBase.settled(self, outcome)

    async def _replace(self) -> None:
        late = DescendantSignals(self.pid, self._dumped_pids)
        try:
            if self.carrier.mode != "full":
                await self.block_signals()
            await reach(Fault.BEFORE_REPLACED)
            await robust_locks.disown(self.group.procs(), self.carrier)
            await self.carrier.serve()
            descendants = set(self._numbers().values()) - {self.facts.pid}
            self.keeper.children.split_off |= descendants
            self.keeper.tracers.on_split(descendants)
            signals = await asyncio.to_thread(late.take, self.group.path.parent)
            for pid in set(self.group.procs()) - {self.pid}:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            await reach(Fault.BEFORE_REVERSE_DEPUTY)
            await self._convert()
            if late.may_have_missed() or (signals and not self._survey.home_takes_signals):
                what = f"a signal may have missed a descendant of its process {self.facts.pid} at the end of a split"
                self.guest.warnings.append(f"{what}; if that still runs, send it again")
        except BaseException:
            await asyncio.to_thread(self.group.kill)  # the originals must never run again
            raise
        finally:
            late.close()
            self._leave_group()
        for m in signals if self._survey.home_takes_signals else ():  # only now: a dying cell's SIGKILL is not meant for the part
            await self.keeper.tell_agent(LateSignal(pid=m.pid, sig=m.sig, origin=m.origin))

    async def _convert(self) -> None:
        assert self._converter is not None and self._link is not None
        ids, routes = self._survey.ids, self._cut.pipes
        pipes = ",".join(f"{ids[key]},{fd},{_MODES[routes[key]]}" for key, fd in self._cut.relayed.items())
        drop = self.signals.left(self.pid)
        made = await self._converter.convert(self.pid, str(self.group.path), drop, reverse=(self._survey.program, pipes))
        try:
            (key,) = (to for to in procfs.targets([self.pid])[self.pid].values() if to.startswith("socket:"))
        except (KeyError, ValueError):
            made.sock.close()
            raise MigError("it was killed") from None
        (connection, number), self._link = self._link, None
        self.proxies.adopt(External(number, "socket", key, "rw", type=int(socket.SOCK_SEQPACKET)), made.sock, connection, self.guest)

    def _leave_group(self) -> None:
        if self.group.exists():
            leave(self.group, {}, self.pid)
        self.guest.part = None

    async def close(self) -> None:
        """Release the split's resources."""
        if self._converter is not None:
            self._converter.__exit__(None, None, None)
            self._converter = None
        if self._link is not None:
            self._link[0].close()
            self._link = None
        await super().close()


def _is_alike(now: Route, planned: Route | None) -> bool:
    """Return whether what home has prepared for a pipe still serves it. The reverse deputy reports EOF for a pipe that it does not have."""
    return now is planned or (now, planned) in ((Route.TO_REST, Route.TO_REST_WITH_OTHERS), (Route.ENDED, Route.FROM_REST))
