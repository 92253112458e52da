"""Checkpoints of the guest, and its new start from the last one when its host is lost.

The keeper dumps the guest and sends memory and images here (:mod:`mig.cell.checkpoint`); they are put on this node's disk
(:mod:`mig.checkpoints.receive`).  From that moment on home notes what the guest does to the world: the file server what it changes, the
externals what was given to it and what it has said.  After the loss the files are put back, the images become a stored guest
(:mod:`mig.cell.checkpoint_keeper`), which omdiscd brings to the best node, and what it says once more is not passed on a second time.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import NoneType
from typing import Any, Protocol

from mig import timeouts
from mig.agent.cgroups import Placement
from mig.agent.clocks import resumed
from mig.agent.keeper_link import KeeperLink
from mig.agent.listener import KeeperListener
from mig.agent.recovery.job_files import JobFiles
from mig.agent.recovery.stored_keeper import StoredKeeper
from mig.agent.resources.resources import Resources
from mig.checkpoints import disk, home_files
from mig.checkpoints.disk import KEPT, About, Damaged, Kept, State
from mig.checkpoints.receive import Arrival
from mig.errors import CannotMove, MigError, MoveFailed
from mig.guard import fetch_checkpoint
from mig.guard.state import Guarded
from mig.kernel import clocks, procfs
from mig.messages import file_server as f
from mig.messages import home
from mig.model import GuestState, NodeInfo, ProcessFacts, ProcessId, SaveResult
from mig.os_errors import explain_exception, failure

log = logging.getLogger(__name__)

USED = "used"
"""Beside the checkpoints of a job that has a guard: which files it uses (:mod:`mig.homefs.access_log`)."""
RUNS = ("running", "stopped")
"""States of a guest of which a checkpoint can be taken."""
_SOON = 0.5
"""Seconds that a move waits for a checkpoint which may be about to be done."""
STARTS = 3
"""New starts from one checkpoint: a guest that brings its host down each time is given up."""


class Owner(Protocol):
    """What is needed of the home agent."""

    node: NodeInfo
    who: ProcessId
    facts: ProcessFacts
    row: GuestState
    listener: KeeperListener
    resources: Resources
    arrived: asyncio.Event

    def present(self) -> tuple[int, KeeperLink | None]:
        """The epoch, and the connection to its keeper."""

    def home_request(self, mid: str, epoch: int, kind: str) -> dict[str, Any]: ...
    def new_move(self) -> str: ...


class Checkpoints:
    """Of one guest."""

    def __init__(self, owner: Owner) -> None:
        self.owner = owner
        self.kept = Kept.of(owner.who)
        self.every, self.strict = 0.0, False
        self.flags: dict[str, Any] = {}
        """As :attr:`About.flags`."""
        self.files = JobFiles(self.kept, owner.resources)
        self._keep = 0
        self.wanted = False
        """Whether there may be any."""
        self.number = 0
        """Of the last one that was begun."""
        self.busy = asyncio.Lock()
        """While the guest is being dumped it cannot be moved, and the other way round."""
        self._one = asyncio.Lock()
        self.guarded: Guarded | None = None
        self.guard_has = False
        """Whether the guard has a checkpoint."""
        self.came_from = ""
        """The guard, if the checkpoint from which the job goes on had to come from there."""
        self.damaged: list[str] = []
        """What is wrong with those that were passed over for it."""
        self._opened = self._given_up = self._over = False
        self._arrival: Arrival | None = None
        self._marked: asyncio.Future[None] | None = None
        self._saved: asyncio.Future[home.Saved] | None = None
        self._starts: dict[int, int] = {}
        self._signals: list[tuple[int, int, bool]] = []
        self._from = 0
        self._noted = 0
        """The checkpoint after which is what the guest does now."""
        self._keeper: StoredKeeper | None = None
        """Of the guest that is started again."""

    # -- taking -------------------------------------------------------------------------------------------------------------------

    def keep(self, count: int) -> None:
        """As :attr:`About.keep`."""
        self._keep, self.kept.count = count, count or KEPT

    async def take(self) -> SaveResult:
        """Take one now; raises :class:`MigError`."""
        async with self._one:
            try:
                return await self._take()
            except (OSError, EOFError, RuntimeError, MemoryError) as e:
                a = self.owner
                raise failure(f"{a.node.name} could take no checkpoint of {a.facts.comm} ({a.who.pid})", e, "it runs on") from e

    async def _take(self) -> SaveResult:
        a = self.owner
        epoch, k = a.present()
        what = f"{a.facts.comm} ({a.who.pid})"
        if self._over:
            raise CannotMove(f"no checkpoint can be taken of {what}: it has ended")
        if k is None or a.row.state not in RUNS:
            raise CannotMove(f"no checkpoint can be taken of {what}: it is {a.row.state}")
        began = time.monotonic()
        if not self._opened:
            self.kept.open(self._about())
            self._opened = True
        elif not self.kept.undo.exists():
            await self._begin_anew()
        elif not self.number:
            self.kept.note(self._about())  # it is its own program now
        if (old := a.listener.take(epoch, home.IMAGES)) is not None:
            old.close()  # of one that was given up
        await self.files.prepare()
        self.number += 1
        loop = asyncio.get_running_loop()
        self._marked, self._saved = loop.create_future(), loop.create_future()
        arrival = self._arrival = Arrival(self.kept, self.number, a.row.where, a.facts, a.row.rss, lambda: a.resources.ahead)
        arrival.sync = self.files.sync
        coming: asyncio.Task[int] | None = None
        try:
            async with self.busy:
                request = a.home_request(a.listener.moves[epoch], epoch, "store")
                await k.send(home.Save(number=self.number, request=request, ahead=True))
                coming = asyncio.create_task(self._receive(epoch, arrival))
                coming.add_done_callback(lambda t: t.cancelled() or t.exception())  # its host may know better what failed
                await self._dumped(arrival, what)
            saved, size = await self._outcome(arrival, coming)
        except (OSError, EOFError, TimeoutError) as e:
            raise MoveFailed(
                f"the checkpoint of {what} did not arrive: {arrival.why or explain_exception(e).message}",
                reasons=explain_exception(e).reasons,
            ) from e
        finally:
            arrival.give_up("it was given up")
            if coming is not None:
                if not arrival.comes:
                    coming.cancel()
                await asyncio.wait([coming])  # nobody writes any more
            self._marked = self._saved = self._arrival = None
        log.info("checkpoint %d is whole", self.number)
        await self._keep_last()
        total = round((time.monotonic() - began) * 1e3, 1)
        return {
            "pid": a.who.pid, "checkpoint": f"{self.kept.name}/{self.number}", "where": a.row.where, "pause_ms": saved.pause_ms,
            "total_ms": total, "bytes": size, "sent": saved.bytes,
        }  # fmt: skip

    async def _begin_anew(self) -> None:
        """Somebody has deleted all that there was on home's disk; from this checkpoint on it can be started again."""
        log.warning("%s is not there any more: the next checkpoint is the first one", self.kept.directory)
        self.kept.open(self._about())
        if used := self.owner.resources.used:
            await self.owner.resources.files.ask(f.NoteUse(file=used), f.UseNoted)

    def guard_by(self, by: Guarded) -> Guarded:
        """The job has a guard, so what it uses of home's files is noted from its beginning on; returns who guards what."""
        by.job = self.kept.name
        self.guarded = by
        self.kept.open(self._about())
        self._opened = True
        self.owner.resources.used = str(self.kept.directory / USED)
        return by

    def alone(self) -> None:
        """It has no guard any more; who says so has noted it beside the checkpoints."""
        self.guarded = None

    def _about(self) -> About:
        about = _about(self.owner.who, self.owner.facts, self.every)
        about.guarded = self.guarded.to_map() if self.guarded else {}
        about.keep, about.flags, about.strict = self._keep, self.flags, self.strict
        about.placement = Placement.of(about.pid).to_map()
        return about

    async def _dumped(self, arrival: Arrival, what: str) -> None:
        """Wait until the guest is dumped, or its host has given that up: nothing else may be done with it meanwhile."""
        assert self._marked is not None and self._saved is not None
        came, both = -1, [self._marked, self._saved]
        while not (await asyncio.wait(both, timeout=timeouts.SAVED(), return_when=asyncio.FIRST_COMPLETED))[0]:  # type: ignore[type-var]
            if arrival.progress == came:
                where = self.owner.row.where
                raise MoveFailed(f"no checkpoint of {what} was taken: {where} does not answer; it runs on there")
            came = arrival.progress

    async def _outcome(self, arrival: Arrival, coming: asyncio.Task[int]) -> tuple[home.Saved, int]:
        """What its host says, and the bytes of what is on the disk now.  Raises what has gone wrong here, or else there."""
        assert self._saved is not None
        await asyncio.wait([self._saved, coming], return_when=asyncio.FIRST_COMPLETED)  # type: ignore[type-var]
        if arrival.comes:
            await asyncio.wait([coming], timeout=timeouts.SAVED())  # its host only knows that the connection has ended
        if coming.done() and not isinstance(coming.exception(), (EOFError, ConnectionError, NoneType)):
            coming.result()
        saved = await asyncio.wait_for(asyncio.shield(self._saved), timeouts.SAVED())
        if saved.error is not None:
            if self._marked is not None and self._marked.done() and coming.done():
                coming.result()  # it was lost on its way, which is seen better from here
            raise MoveFailed(arrival.why) if arrival.why else MigError.from_wire(saved.error)
        return saved, await coming

    async def make_way(self) -> None:
        """The guest is to be moved, which cannot wait for memory that is still on its way here."""
        try:
            async with asyncio.timeout(_SOON), self.busy:
                return
        except TimeoutError:
            if self._arrival is not None:
                self._arrival.give_up("it is moved")
        async with self.busy:
            pass

    async def mark(self, k: KeeperLink, number: int) -> None:
        """The keeper says that the guest stands still, dumped: what comes now comes after the checkpoint."""
        marked = self._marked
        if marked is None or marked.done() or number != self.number:
            return
        try:
            arrival = self._arrival
            await self._note(number)
            await self.files.mark(number)
            if arrival is not None:
                arrival.manifest = await self.files.manifest()
        except (MigError, OSError, EOFError) as e:  # its host lets the guest go on when no answer comes
            if marked is self._marked:
                self._give_up(failure(f"{self.owner.node.name} cannot note what it changes in files", e, "it runs on").message)
            return
        if marked is self._marked and not marked.done():  # else its host does not wait any more, and would take this for the next answer
            marked.set_result(None)
            await k.send(home.Marked())

    def saved(self, m: home.Saved) -> None:
        """The keeper says what came of it."""
        if self._saved is not None and not self._saved.done() and m.number == self.number:
            self._saved.set_result(m)

    def gone(self) -> None:
        """The keeper is gone: nobody will say anything."""
        self._give_up("its host is gone")
        self.saved(home.Saved(number=self.number, error=MoveFailed("its host is gone").to_wire()))

    def _give_up(self, why: str) -> None:
        if self._arrival is not None:
            self._arrival.give_up(why)

    async def _receive(self, epoch: int, arrival: Arrival) -> int:
        listener = self.owner.listener
        while (conn := listener.take(epoch, home.IMAGES)) is None:
            with contextlib.suppress(TimeoutError):  # an older version connects after the pause
                await listener.wait_for(epoch, [home.IMAGES])
        arrival.comes = conn
        if arrival.why:
            arrival.give_up(arrival.why)
        return await asyncio.to_thread(arrival.receive)

    async def _keep_last(self) -> None:
        oldest = self.kept.needed(self.kept.count)
        held = self.kept.held
        self.kept.drop(n for n in self.kept.numbers() if n < oldest and n not in held)
        oldest = min([oldest, *held])
        await self.owner.resources.files.ask(f.ForgetMarks(before=oldest), f.MarksForgotten)
        await asyncio.to_thread(self.files.forget, oldest)
        oldest = min([self.kept.needed(KEPT), *held])  # older ones are recovered by hand, with other pipes
        self.owner.resources.externals.forget(oldest)
        self._signals = [s for s in self._signals if s[0] >= oldest]

    def signal(self, sig: int, *, group: bool) -> None:
        """The guest gets this signal: it will get it again, if it is started again."""
        if self._opened:
            self._signals.append((self._noted, sig, group))

    # -- starting again -------------------------------------------------------------------------------------------------------------

    @property
    def there(self) -> bool:
        """Whether it can be started again."""
        try:
            return self._opened and not self._given_up and (self.guard_has or bool(self.kept.numbers()))
        except OSError:
            return True  # who starts it finds out

    def give_up(self) -> None:
        """It is not to be started again."""
        self._given_up = True

    async def start_again(self) -> float:
        """Make a stored guest of the last good checkpoint; returns when that was taken.

        Its host is dead, or is treated as if it were: what it still says is not heard any more.  Raises :class:`CannotMove` where it
        never will be possible, and anything else where it may be tried again.
        """
        a = self.owner
        async with self._one:
            pass  # one that was on its way is whole now, or will never be
        number, img, state = await self._last_good()
        if not self.kept.undo.exists():
            raise CannotMove(f"{self.kept.undo}, the log of what it has changed in files, is gone")
        if self._starts.get(number, 0) >= STARTS:
            raise CannotMove(f"it was lost {STARTS} times after checkpoint {number}")
        try:
            a.resources.externals.rewind(number)
        except MoveFailed as e:
            raise CannotMove(e.message) from e
        await a.resources.restart_file_server()
        files = a.resources.files
        await files.ask(f.HandOver(), f.HandedOver)  # its locks stay its own: nobody sees what is half done
        undone = await files.ask(f.Undo(to=number, directory=str(self.kept.undo)), f.Undone, wait=timeouts.UNDOING())
        if undone.conflicts:
            raise CannotMove("home's files cannot be put back to where they were at its last checkpoint", reasons=undone.conflicts)
        log.info("checkpoint %d: %d file(s) put back, %d bytes", number, undone.files, undone.bytes)
        unwritten = await self.files.resume(number, state)
        await asyncio.to_thread(self.files.check, self.kept, number, state, unwritten=unwritten)
        await self._begin(img, state)
        self._from, self._starts[number] = number, self._starts.get(number, 0) + 1
        return state.taken

    async def _begin(self, img: Path, state: State) -> None:
        """Start the keeper of a guest that is this checkpoint, and wait until it has the guest."""
        a = self.owner
        epoch = a.present()[0] + 1
        mid = a.listener.moves[epoch] = a.new_move()
        a.listener.hosts[epoch] = a.node.id
        request = a.home_request(mid, epoch, "store") | {"facts": state.facts.to_map(), "patience": timeouts.factor()}
        a.arrived.clear()
        self._keeper = StoredKeeper(request, img, state, self.files.old)
        await self._keeper.has_it(a.arrived)

    # -- for a process that is gone ---------------------------------------------------------------------------------------------------

    async def adopt(self, name: str, *, trust: bool) -> tuple[State, Callable[[], Awaitable[None]]]:
        """Take over a checkpoint whose process is gone, and put home's files back to where they were; returns its state, and what makes a
        stored guest of it.  ``trust``: even if this machine has lost power, or its inputs have changed.  Raises :class:`MigError`."""
        a = self.owner
        old, number = disk.find(name)
        about = old.about()
        if not (trust or old.trusted(number)):
            why = f"{a.node.name} was not shut down in order: what the job had changed in files before may not be on its disk"
            raise CannotMove(
                f"{about.comm} ({about.pid}) does not go on by itself", reasons=[why], hint=f"mosctl recover --force {old.name}"
            )
        _, state = await asyncio.to_thread(old.load, number)
        undone = await asyncio.to_thread(home_files.put_back, old, number, trust=trust, emptied=state.files is not None)
        if undone.conflicts:
            raise CannotMove("home's files cannot be put back to where they were at that checkpoint", reasons=undone.conflicts)
        await asyncio.to_thread(self.files.check, old, number, state, booted=about.boot != a.who.boot, force=trust)
        a.resources.ahead = resumed(state, about, a.who.boot, clocks.now(), time.time())
        about.pid, about.start, about.boot = a.who.pid, a.who.start, a.who.boot
        self.every, self.wanted, self._opened = about.every, True, True
        self.keep(about.keep)
        self.flags, self.strict = about.flags, about.strict
        about.failed, about.placement = False, Placement.of(about.pid).to_map()
        self.number = self._from = self.kept.adopt(old, number, about)
        self.files.adopted()
        a.resources.root = about.root
        if about.guarded:
            self.guarded = Guarded.from_map(about.guarded)
            a.resources.used = str(self.kept.directory / USED)

        async def begin() -> None:
            await self._note(self.number)
            await self.files.resume(self.number, state)
            await self._begin(self.kept.images(self.number), state)

        return state, begin

    async def _note(self, number: int) -> None:
        """From now on home notes what the guest does."""
        mark = f.Mark(number=number, directory=str(self.kept.undo))
        await self.owner.resources.files.ask(mark, f.Marked)
        self.owner.resources.externals.mark(number)
        self._noted = number

    def signals(self) -> list[tuple[int, bool]]:
        """Those that the guest has had since the checkpoint from which it goes on, and whether they were its group's."""
        return [(sig, group) for n, sig, group in self._signals if n >= self._from]

    async def _last_good(self) -> tuple[int, Path, State]:
        number, why = await asyncio.to_thread(self.kept.last_good)
        self.damaged += why
        if number:
            self.kept.drop(n for n in self.kept.numbers() if n > number)  # else the next one would take the place of this one
            return number, self.kept.images(number), self.kept.state(number)
        if self.guarded is not None and self.guard_has:
            try:
                number = await asyncio.to_thread(fetch_checkpoint.fetch, self.kept, self.guarded)
                self.came_from = self.guarded.node(self.guarded.guard).name
                return number, *await asyncio.to_thread(self.kept.load, number)
            except MigError as e:
                why.append(str(e))
        raise CannotMove("it has no checkpoint that can be used", reasons=why)

    async def drop_stored(self) -> None:
        """Nothing of the last try may come to life."""
        if self._keeper is not None:
            await self._keeper.end()
        self.owner.listener.drop(self.owner.present()[0] + 1)

    async def stop(self) -> None:
        """The guest is at home, and uses home's files directly: what was noted is of no use any more."""
        self._give_up("the guest is at home")
        if self._opened:
            self._opened = False
            await self.owner.resources.files.ask(f.ForgetMarks(before=-1), f.MarksForgotten)
            self.owner.resources.externals.forget(-1)
            self._signals.clear()
            self.kept.forget()

    async def let_go(self, status: int) -> None:
        """The guest has ended by itself: whoever hears of that finds its locks free, even if its host had no time to give them back."""
        if self._outlast(status):
            await self.owner.resources.files.stop()
        elif self._opened:
            with contextlib.suppress(OSError, EOFError, TimeoutError):  # the file server has ended, and they with it
                await self.owner.resources.files.ask(f.ForgetMarks(before=-1), f.MarksForgotten)

    def _outlast(self, status: int | None) -> bool:
        """Whether its checkpoints stay when it ends so.  On a guard nothing does: its files go home."""
        return bool(self._keep and status and self._opened and not self.owner.resources.root and self.kept.numbers())

    def ended(self, status: int | None) -> None:
        """The guest has ended by itself."""
        self._over = True
        self._give_up("the guest has ended")
        try:
            if self._outlast(status):
                self.kept.note(dataclasses.replace(self.kept.about(), failed=True, guarded={}))
                return
        except (OSError, Damaged) as e:
            log.error("its checkpoints cannot stay, as it would go on from them at the next boot: %s", e)
        try:
            if self._opened:
                self.kept.forget()
        except OSError as e:  # its exit status must come all the same
            log.error("its checkpoints cannot be removed (%s): mosctl checkpoints drop %s, before the next boot", e, self.kept.name)

    def lost(self) -> None:
        """The guest is gone for good.  A checkpoint stays, for who wants to have it go on from there; without one nothing does."""
        self._over = True
        self._give_up("the guest is lost")
        if self._opened and not self.guarded and not self.kept.numbers():
            self.kept.forget()


def _about(who: ProcessId, facts: ProcessFacts, every: float) -> About:
    with open(f"/proc/{who.pid}/cmdline", "rb") as file:
        command = [os.fsdecode(w) for w in file.read().rstrip(b"\0").split(b"\0")]
    directory = os.readlink(f"/proc/{who.pid}/cwd")
    s = procfs.status(who.pid)
    began = time.time() - facts.age_s
    return About(who.pid, who.start, who.boot, facts.comm, s.uids[0], s.gids[0], list(s.groups), command, directory, began, every)
