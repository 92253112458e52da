"""Take an incremental checkpoint of a guest on its host.

A checkpoint is a move that sets a mark in place of the commit and whose images are kept; the rollback code of moves resumes the guest.
Memory is sent home while the guest runs: first the pages that home lacks (:mod:`mig.checkpoints.receive`), then rounds of dirty pages.
The pages that are still dirty at the freeze are copied locally during the dump, and are sent with the images after the guest resumes.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from mig.cell import agent_link
from mig.cell.host_source import HostSource
from mig.cell.inspection import Host, look
from mig.cell.restore import locks
from mig.criu import images, unlinked
from mig.criu.io_uring import STORES
from mig.errors import CannotMove, MigError, MoveFailed
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.inspect import device_users
from mig.kernel import pidfd, procfs
from mig.memory.modes import LEAVING
from mig.memory.source.carrier import FullDump
from mig.memory.source.lazy_memory import Checkpointed
from mig.messages import departure, home
from mig.messages.migration import HomesPart, PagesAhead
from mig.migration import flag_check
from mig.migration.journal import BEGIN, Journal
from mig.migration.machine import Outcome, Step
from mig.migration.peer import Destination
from mig.migration.runner import Runner, as_error
from mig.model import NodeInfo, ProcessFacts
from mig.network import reuseport, socket_state
from mig.network import sockets as inet

log = logging.getLogger(__name__)

PLAN = (Step.ASK, Step.PRECOPY, Step.HOLD, Step.FREEZE, Step.DUMP, Step.DRAIN, Step.LOCKS)


class CheckpointSource(HostSource):
    """The steps of taking one checkpoint of ``keeper``'s guest and sending it home."""

    lazy = Checkpointed

    leaves = False

    def __init__(self, keeper: Host, to: NodeInfo, order: departure.Save) -> None:
        super().__init__(keeper, Destination(to), order.request)
        self.dest.rings = STORES
        self.mid = f"{self.mid}-{order.number}"  # the move that brought it may still have its directory, and its journal, on this node
        self.journal = Journal(self.mid, "source")
        self.number, self.ahead_of_images = order.number, order.ahead
        self._sockets: list[dict[str, Any]] = []
        self._is_marked = False
        self.thawed_at = 0.0
        """Monotonic time at which the guest resumed."""

    async def do(self, step: Step) -> None:
        """Run one step of :data:`PLAN`."""
        match step:
            case Step.ASK:
                await self._ask()
            case Step.PRECOPY:
                await self._unless_aborted(self.precopy())
                if self.rounds:
                    self.facts = await self._look()  # the pre-copy may have taken long
            case Step.DUMP:
                self.guest.warnings += self.guest.waits.on_freeze(self.calls)
                await super().do(step)
                self.guest.waits.on_dump()
            case Step.DRAIN:
                self.facts.compares = await asyncio.to_thread(device_users.reasons, self.targets, hdf5=False)
                ended = self.proxies.ended()
                self.facts.externals = [dataclasses.replace(e, ended=e.id in ended) for e in self.facts.externals]
                self.rest = await self.proxies.drain()
                self.prepared.sync()
            case Step.LOCKS:
                await locks.into_images(self.img, self._held, self.group.procs(), self.prepared.device, self.advance)
            case _:
                await super().do(step)

    async def undo(self, step: Step) -> None:
        """Roll back one step of :data:`PLAN`."""
        match step:
            case Step.ASK if not self._is_marked:
                await self.stop_dumper()
            case Step.ASK:
                pass  # send() needs the helper
            case Step.LOCKS:
                pass
            case _:
                await super().undo(step)
                self.thawed_at = time.monotonic() if step is Step.FREEZE else self.thawed_at

    def may_wait(self) -> bool:
        """Return True, because a later checkpoint can take this one's place."""
        return True

    async def _unless_aborted(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work``, and raise :class:`MoveFailed` if home aborts the checkpoint meanwhile.

        Home sends nothing until it has the whole checkpoint, so a readable socket means that it has closed the connection.
        """
        assert self.dest.sock is not None
        task, loop, sock = asyncio.ensure_future(work), asyncio.get_running_loop(), self.dest.sock.fileno()
        loop.add_reader(sock, task.cancel)
        try:
            await asyncio.wait([task])
            if task.cancelled():
                raise MoveFailed(f"{self.dest.node.name} has aborted the checkpoint")
            await task
        finally:
            loop.remove_reader(sock)
            task.cancel()

    async def _look(self) -> ProcessFacts:
        await self.keeper.services.claim_datagrams()
        now = await look(self.keeper)
        reasons = [*now.reasons, *await self.storage_obstacles(now)]
        if now.connected:
            await self.keeper.network.join()
        if any(e.is_service for e in now.externals):
            reasons.append("it is connected to a service at home, which cannot be rolled back")
        if reasons:
            raise CannotMove(f"no checkpoint can be taken of {now.comm} ({now.pid})", reasons=reasons)
        return now

    async def _let_finish(self) -> None:
        """Fail if a connection that the guest has closed still has undelivered data, which no image would contain."""
        if self.keeper.network.used and (closed := await asyncio.to_thread(inet.undelivered, self.pid)):
            raise MoveFailed(f"it has closed a connection to {closed[0].remote[0]} whose data has not all arrived yet", hint="try again")

    async def _ask(self) -> None:
        self.facts = await self._look()
        self.sandbox.begin(self.facts, self.pid, in_cell=True)
        me = pidfd.identity(os.getpid())
        self.journal.write(BEGIN, pid=self.pid, keeper=me.pid, keeper_start=me.start, to=vars(self.dest.node))
        self.dest.sock = await agent_link.connect(self.keeper.home, HomesPart.from_map(self.request), kind="channel", id=home.IMAGES)
        if self.ahead_of_images:
            self.wanted = ("auto", 0)
            await self.choose_carrier(self.keeper.node, self.guest.numbers, record_locks=False)  # all memory is there when it is restored
            self.wanted = (LEAVING, 0)
        else:
            self.carrier = FullDump("its home runs an older version")
        if isinstance(self.carrier, Checkpointed):
            await self.dest.tell(PagesAhead(source=await self.carrier.prepare(), pids=list(self.carrier.pids.values())))
        await self.start_dumper(self.prepared.cell.init_pid)

    async def set_mark(self) -> None:
        """Have home set the checkpoint mark, after which it logs the guest's effects.  The guest is dumped and still frozen."""
        if self._links:
            raise MoveFailed("it has a deleted file open that still has other names")
        self.verify()
        mark = departure.Mark(number=self.number, pids=sorted(self.guest.numbers().values()), temporary=self._temporary() or None)
        await self.keeper.ask_agent(mark, departure.Marked)
        self._is_marked = True
        self._sockets = self.saved_rests()
        for s, text in reuseport.lost_by_restart(self.inet.values(), self.keeper.tracers.reuseport_programs):
            self._sockets.append(vars(socket_state.Rest(procfs.inner(s.pid), s.fd, warning=text)))

    def _temporary(self) -> list[bytes]:
        deleted = unlinked.without_names(Path(self.img))
        return sorted({path for f in images.list_files(self.img) if f.id not in deleted and is_volatile(path := os.fsencode(f.name))})

    async def send(self) -> int:
        """Send the images and the remaining memory to the agent while the guest runs. Return the total number of bytes sent."""
        await flag_check.begin(self.dumper, self.forgotten)
        if why := await flag_check.finish(self.dumper):
            raise MoveFailed(why, hint="try again")
        await self.stop_dumper()
        self.bytes += await self.dest.ship(
            self.img, rest=self.carried(), settings=[s.to_map() for s in self.forgotten], uses=self.used, facts=self.facts,
            lacking=self.carrier.lacking(), sockets=self._sockets,
        )  # fmt: skip
        await self.dest.ready()
        return self.bytes + (await self.carrier.serve()).bytes


async def take(keeper: Host, order: departure.Save) -> departure.Saved:
    """Take the checkpoint that ``order`` requests, and return the result or the error as a message for home."""
    facts, began = keeper.facts, asyncio.get_running_loop().time()
    source = CheckpointSource(keeper, keeper.home, order)
    try:
        result = await Runner(source, list(PLAN), set_mark=source.set_mark).run()
        pause = round(((source.thawed_at or result.ended_at) - result.frozen_at) * 1e3, 1) if result.frozen_at else 0.0
        await source.settled(result.outcome)
        if result.outcome is not Outcome.CHECKPOINTED:
            raise as_error(result, f"no checkpoint of {facts.comm} ({facts.pid}) was taken", keeper.node.name)
        sent = await source.send()
        log.info("checkpoint %d: %.1f ms, %s", order.number, pause, {k: round(v * 1e3, 1) for k, v in result.spent.items()})
        log.info("checkpoint %d is at home after %.1f s", order.number, asyncio.get_running_loop().time() - began)
        return departure.Saved(number=order.number, pause_ms=pause, bytes=sent)
    except MigError as e:
        return departure.Saved(number=order.number, error=e.to_wire())
    except (OSError, EOFError, TimeoutError) as e:
        error = MoveFailed(f"the checkpoint of {facts.comm} ({facts.pid}) did not reach {keeper.home.name}: {e or type(e).__name__}")
        return departure.Saved(number=order.number, error=error.to_wire())
    finally:
        await source.close()
