"""Taking a guest's checkpoints, and restarting it from the last one when its host is lost.

The keeper dumps the guest and sends memory and images here (:mod:`mig.cell.checkpoint`), where they are written to disk
(:mod:`mig.checkpoints.receive`). At the *checkpoint mark*, while the guest is frozen, home begins to log its effects: the file server
logs changes to files, and the externals log input and output. After a loss the file changes are undone, and the images become a stored
guest (:mod:`mig.cell.checkpoint_keeper`), which omdiscd moves to the best node. Input is replayed, and repeated output is dropped.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import shutil
import time
from collections.abc import Awaitable, Callable
from types import NoneType
from typing import Any

from mig import timeouts
from mig.agent.clocks import resumed
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import Root
from mig.agent.move.home_source import HomeSource
from mig.agent.recovery import job_description, job_start
from mig.agent.recovery.job_files import JobFiles
from mig.agent.recovery.restarter import Restarter, RestartPoint
from mig.agent.recovery.signal_log import SignalLog
from mig.agent.resources.home_request import RequestBuilder
from mig.agent.resources.resources import Resources
from mig.checkpoints import disk, home_files
from mig.checkpoints.disk import KEPT, About, CheckpointDir, Damaged, State
from mig.checkpoints.files import findings
from mig.checkpoints.receive import CheckpointReceiver
from mig.criu import images
from mig.errors import CannotMove, MigError, MoveFailed
from mig.guard.state import Guarded
from mig.homefs.locks.killed_cell import describe_freed_locks
from mig.kernel import clocks, strictfs
from mig.messages import departure, home, orders
from mig.messages import file_server as f
from mig.model import SaveResult
from mig.os_errors import explain_exception, failure
from mig.sandbox.view import View

log = logging.getLogger(__name__)

USED = "used"
"""The file beside a guarded job's checkpoints that lists the files which the job uses (:mod:`mig.homefs.access_log`)."""
_SOON = 0.5
"""Seconds for which a move waits for a checkpoint in progress before aborting it."""


class Checkpoints:
    """The checkpoints of one guest: takes them, keeps them on home's disk, and makes a stored guest of the last good one."""

    def __init__(self, guest: HomeGuest, keepers: Keepers, resources: Resources, requests: RequestBuilder) -> None:
        self._guest, self._keepers, self._resources, self._requests = guest, keepers, resources, requests
        self.warnings: Callable[[], tuple[list[str], bool]] = lambda: ([], False)
        """Returns what a checkpoint keeps as its ``warnings`` and ``unreliable``."""
        self.pid_ranges: Callable[[], list[list[int]]] = list
        self.kept = CheckpointDir.of(guest.who)
        self.every, self.strict = 0.0, False
        self.files = JobFiles(self.kept, resources)
        self.restarter = Restarter(guest, keepers, resources, requests, self.files)
        self.number = 0
        """The number of the last checkpoint that was begun."""
        self.guarded: Guarded | None = None
        self.has_arrived = False
        """Whether the first move is committed. Until then its original may run on, and the images of the start are not the job."""
        self._start: State | None = None
        self._flags: dict[str, Any] = {}  # as About.flags
        self._keep = 0
        self._root: About | None = None  # of the job's root, once that has exited
        self._dumping = asyncio.Lock()  # a guest that is being dumped cannot be moved
        self._one = asyncio.Lock()
        self._is_replicated = False  # whether the guard has a checkpoint
        self._opened = False  # whether the job's directory exists
        self._arrival: CheckpointReceiver | None = None
        self._marked: asyncio.Future[None] | None = None
        self._saved: asyncio.Future[departure.Saved] | None = None
        self.signals = SignalLog()
        self.restart_point = 0
        """The number of the checkpoint from which the guest was last restarted."""

    # -- taking -------------------------------------------------------------------------------------------------------------------

    def configure(self, order: orders.Move) -> None:
        """Take the interval and options of the job's checkpoints from a move order."""
        self._flags = order.flags or self._flags
        if order.save_s:
            self.every, self.strict = order.save_s, bool(order.strict)
            self._set_keep(order.keep or 0)
        if (replica := self._flags.get("replica")) and order.frozen and not self._opened and not self._guest.life.epoch:
            self.kept.open(about := self._about())
            self._opened = True
            self._resources.replicate_undo_log(replica, about.uid, start_in=str(self.kept.undo))

    def _set_keep(self, count: int) -> None:
        self._keep = count
        self.kept.count = count or KEPT

    async def save_start(self, source: HomeSource) -> None:
        """Keep the images of a job's first move as checkpoint 0, if it has not run yet. A failure leaves it unprotected, but starts it."""
        if not self.every or source.held is None or self._flags.get("replica") or not job_start.is_restorable(source):
            return
        try:
            if await self._resources.shared_unlinked():
                return
            if not self._opened:
                self.kept.open(self._about())
                self._opened = True
            await asyncio.to_thread(job_start.copy_images, source.img, self.kept.start)
            await self._set_mark(job_start.NUMBER)
            await self.files.mark(job_start.NUMBER)
            state = job_start.describe(source)
            state.files = await self.files.manifest()
            self._start = state
        except (MigError, OSError, EOFError) as e:  # the first checkpoint reports the cause, if it lasts
            log.warning("its start cannot be saved: %s", explain_exception(e).one_line())

    def drop_start(self) -> None:
        """Delete checkpoint 0."""
        self._start = None
        shutil.rmtree(self.kept.start, ignore_errors=True)

    @property
    def is_busy(self) -> bool:
        """Whether :meth:`take` would have to wait for its turn."""
        return self._one.locked()

    async def take(self) -> SaveResult:
        """Take a checkpoint now. Raises :class:`MigError`."""
        async with self._one:
            try:
                return await self._take()
            except MigError:
                raise
            except Exception as e:  # no error may end the periodic checkpoints, or leave a request unanswered
                log.exception("checkpoint %d failed", self.number)
                g = self._guest
                raise failure(f"{g.node.name} could take no checkpoint of {g.name}", e, "it runs on") from e

    async def _take(self) -> SaveResult:
        g = self._guest
        epoch, k = g.life.epoch, self._keepers.current
        what = g.name
        if g.life.is_over:
            raise CannotMove(f"no checkpoint can be taken of {what}: it has ended")
        if g.life.root is not Root.ALIVE and (g.life.root is not Root.REAPED or not g.life.may_restart):
            raise CannotMove(f"no checkpoint can be taken of {what}: its first process has exited")
        if k is None or not g.life.can_checkpoint:
            raise CannotMove(f"no checkpoint can be taken of {what}: it is {g.row.state}")
        began = time.monotonic()
        if not self._opened:
            self.kept.open(self._about())
            self._opened = True
        elif not strictfs.exists(self.kept.undo):
            await self._recreate()
        elif not self.number:
            self.kept.note(self._about())  # by now the process has executed its own program
        if (old := self._keepers.listener.take(epoch, home.IMAGES)) is not None:
            old.close()  # left by an aborted checkpoint
        await self.files.prepare()
        if g.life.is_moving or g.life.epoch != epoch:
            raise CannotMove(f"no checkpoint can be taken of {what}: a move has just begun", hint="try again once it has arrived")
        self.number += 1
        loop = asyncio.get_running_loop()
        self._marked, self._saved = loop.create_future(), loop.create_future()
        facts = g.facts if g.life.root is Root.ALIVE else dataclasses.replace(g.facts, pid=0)
        arrival = self._arrival = CheckpointReceiver(
            self.kept, self.number, g.row.where, facts, g.row.rss, lambda: self._resources.clock_offset
        )
        arrival.sync = self.files.sync
        coming: asyncio.Task[int] | None = None
        try:
            async with self._dumping, self._resources.externals.sssd.ended(is_checkpoint=True):
                request = self._requests.build(epoch, "store")
                await k.send(departure.Save(number=self.number, request=request, ahead=True))
                coming = asyncio.create_task(self._receive(epoch, arrival))
                coming.add_done_callback(lambda t: t.cancelled() or t.exception())  # the host may report a better cause
                await self._wait_for_dump(arrival, what)
            saved, size = await self._wait_for_outcome(arrival, coming)
        except (OSError, EOFError, TimeoutError) as e:
            raise MoveFailed(
                f"the checkpoint of {what} did not arrive: {arrival.why or explain_exception(e).message}",
                reasons=explain_exception(e).reasons,
            ) from e
        finally:
            arrival.abort("it was aborted")
            if coming is not None:
                if not arrival.connection:
                    coming.cancel()
                await asyncio.wait([coming])  # so that the receiving thread has stopped writing
            self._marked = self._saved = self._arrival = None
        log.info("checkpoint %d is complete", self.number)
        await self._prune()
        total = round((time.monotonic() - began) * 1e3, 1)
        return {
            "pid": g.who.pid, "checkpoint": f"{self.kept.name}/{self.number}", "where": g.row.where, "pause_ms": saved.pause_ms,
            "total_ms": total, "bytes": size, "sent": saved.bytes,
        }  # fmt: skip

    async def _recreate(self) -> None:
        """Recreate the job's directory after somebody has deleted it. The job can be restarted again from the next checkpoint on."""
        log.warning("%s no longer exists: the next checkpoint is a full one", self.kept.directory)
        self._start = None
        self.kept.open(self._about())
        if used := self._resources.used:
            await self._resources.files.ask(f.NoteUse(file=used), f.UseNoted)

    def set_guard(self, by: Guarded) -> Guarded:
        """Record the job's guard, and have the job's file accesses logged from its start. Return ``by`` with the job's name filled in."""
        by.job = self.kept.name
        self.guarded = by
        self.kept.open(self._about())
        self._opened = True
        self._resources.log_accesses(str(self.kept.directory / USED))
        return by

    def drop_guard(self) -> None:
        """Forget the guard. omdiscd has already recorded that beside the checkpoints."""
        self.guarded = None

    def _about(self) -> About:
        about = job_description.read(self._guest.who, self._guest.facts, self.every)
        if self._root is not None:
            about.command, about.directory, about.began = self._root.command, self._root.directory, self._root.began
        about.guarded = self.guarded.to_map() if self.guarded else {}
        about.keep, about.flags, about.strict = self._keep, self._flags, self.strict
        return about

    async def _wait_for_dump(self, arrival: CheckpointReceiver, what: str) -> None:
        """Wait until the guest is dumped, or its host has aborted the dump. Raises :class:`MoveFailed` if nothing arrives for too long."""
        assert self._marked is not None and self._saved is not None
        came, both = -1, [self._marked, self._saved]
        while not (await asyncio.wait(both, timeout=timeouts.SAVED(), return_when=asyncio.FIRST_COMPLETED))[0]:  # type: ignore[type-var]
            if arrival.progress == came:
                where = self._guest.row.where
                raise MoveFailed(f"no checkpoint of {what} was taken: {where} does not answer; it keeps running there")
            came = arrival.progress

    async def _wait_for_outcome(self, arrival: CheckpointReceiver, coming: asyncio.Task[int]) -> tuple[departure.Saved, int]:
        """Return the keeper's report and the checkpoint's size on disk. Raises the local error if there is one, else the host's."""
        assert self._saved is not None
        await asyncio.wait([self._saved, coming], return_when=asyncio.FIRST_COMPLETED)  # type: ignore[type-var]
        if arrival.connection:
            await asyncio.wait([coming], timeout=timeouts.SAVED())  # the host only knows that the connection has ended
        if coming.done() and not isinstance(coming.exception(), (EOFError, ConnectionError, NoneType)):
            coming.result()
        saved = await asyncio.wait_for(asyncio.shield(self._saved), timeouts.SAVED())
        if saved.error is not None:
            if self._marked is not None and self._marked.done() and coming.done() and not saved.error.get("hint"):
                coming.result()  # the transfer has failed, and our error says more, unless the host knows a remedy
            raise MoveFailed(arrival.why) if arrival.why else MigError.from_wire(saved.error)
        return saved, await coming

    async def yield_to_move(self) -> None:
        """Wait briefly for a checkpoint in progress, then abort it: a move must not wait for the transfer of its memory."""
        try:
            async with asyncio.timeout(_SOON), self._dumping:
                return
        except TimeoutError:
            if self._arrival is not None:
                self._arrival.abort("it is moved")
        async with self._dumping:
            pass

    async def mark(self, k: KeeperLink, number: int, temporary: list[bytes] | None) -> None:
        """Set the checkpoint mark while the dumped guest is still frozen, and tell its keeper. All later effects can be undone."""
        marked = self._marked
        if marked is None or marked.done() or number != self.number:
            return
        try:
            if shared := await self._resources.shared_unlinked():
                self._abort(f"it shares the deleted file {shared[0].path} with {shared[0].holder} at home, and a restart would get a copy")
                await k.send(departure.Marked())  # the keeper resumes the guest, and finds its connection closed
                return
            arrival = self._arrival
            await self._set_mark(number)
            await self.files.mark(number, temporary)
            if arrival is not None:
                arrival.manifest = await self.files.manifest()
                arrival.warnings, arrival.unreliable = self.warnings()
                arrival.pid_ranges = self.pid_ranges()
                arrival.frozen_at = arrival.now()
        except (MigError, OSError, EOFError) as e:  # the keeper resumes the guest when no answer comes
            if marked is self._marked:
                self._abort(failure(f"{self._guest.node.name} cannot log its changes to files", e, "it runs on").message)
            return
        if marked is self._marked and not marked.done():  # else the keeper has timed out, and would take this for its next answer
            marked.set_result(None)
            await k.send(departure.Marked())

    def on_saved(self, m: departure.Saved) -> None:
        """Handle the keeper's report about a checkpoint."""
        if self._saved is not None and not self._saved.done() and m.number == self.number:
            self._saved.set_result(m)

    def on_keeper_lost(self) -> None:
        """Fail the checkpoint in progress, because its keeper will never report."""
        self._abort("its host is gone")
        self.on_saved(departure.Saved(number=self.number, error=MoveFailed("its host is gone").to_wire()))

    def _abort(self, why: str) -> None:
        if self._arrival is not None:
            self._arrival.abort(why)

    async def _receive(self, epoch: int, arrival: CheckpointReceiver) -> int:
        listener = self._keepers.listener
        while (conn := listener.take(epoch, home.IMAGES)) is None:
            with contextlib.suppress(TimeoutError):  # an older version connects after the pause
                await listener.wait_for(epoch, [home.IMAGES])
        arrival.connection = conn
        if arrival.why:
            arrival.abort(arrival.why)
        return await asyncio.to_thread(arrival.receive)

    async def _prune(self) -> None:
        """Delete the checkpoints that are no longer needed, and the logs that only they used."""
        self.drop_start()
        oldest = self.kept.needed(self.kept.count)
        held = self.kept.held
        self.kept.drop(n for n in self.kept.numbers() if n < oldest and n not in held)
        oldest = min([oldest, *held])
        await self._resources.files.ask(f.ForgetMarks(before=oldest), f.MarksForgotten)
        await asyncio.to_thread(self.files.forget, oldest)
        oldest = min([self.kept.needed(KEPT), *held])  # older checkpoints are only recovered by hand, with new pipes
        self._resources.externals.forget(oldest)
        self.signals.forget(oldest)

    def log_signal(self, m: home.Signal) -> None:
        """Log a signal for the guest, so that it is sent again after a restart."""
        if self._opened:
            self.signals.add(m, is_held=self._guest.life.is_dumping)

    # -- restarting -----------------------------------------------------------------------------------------------------------------

    @property
    def exist(self) -> bool:
        """Whether home or the guard has a checkpoint of the job."""
        try:
            return self._opened and (self._is_replicated or bool(self.kept.numbers()))
        except OSError:
            return True  # the restart will report the error

    @property
    def cover_host(self) -> bool:
        """Whether the job can be restarted if its host is lost. Unlike :attr:`exist`, this counts checkpoint 0."""
        return (self._start is not None and self.has_arrived) or self.exist

    def on_replicated(self) -> None:
        """Record that the guard has a checkpoint."""
        self._is_replicated = True

    async def restart(self) -> RestartPoint:
        """Undo the guest's effects since the last good checkpoint, and make a stored guest of that checkpoint.

        The old keeper must be disconnected. Raises :class:`CannotMove` if a restart will never be possible; any other error may be
        retried.
        """
        async with self._one:
            pass  # a checkpoint in progress is now complete or aborted
        point = await self.restarter.restart(self.kept, self.guarded if self._is_replicated else None, self._start)
        self.restart_point = point.number
        return point

    # -- for a process that is gone ---------------------------------------------------------------------------------------------------

    async def adopt(self, name: str, *, trust: bool) -> tuple[State, Callable[[], Awaitable[None]]]:
        """Take over the checkpoint ``name`` of a job whose deputy is gone, and undo the job's later changes to files.

        Return the checkpoint's state, and a function that makes a stored guest of it. ``trust``: proceed even after a power failure, or
        if the job's inputs have changed. Raises :class:`MigError`.
        """
        g = self._guest
        old, number = disk.find(name)
        about = old.about()
        if not (trust or old.trusted(number)):
            why = f"{g.node.name} was not shut down cleanly: the job's earlier changes to files may not have reached the disk"
            raise CannotMove(
                f"{about.comm} ({about.pid}) is not resumed automatically", reasons=[why], hint=f"mosctl recover --force {old.name}"
            )
        img, state = await asyncio.to_thread(old.load, number)
        if (sandbox := state.facts.sandbox) is not None and sandbox.view:
            self._resources.set_view(View.reopen(sandbox, has_given=bool(state.facts.shared_files)))
        await self.files.scan(old)
        undone = await asyncio.to_thread(home_files.put_back, old, number, trust=trust, emptied=state.files is not None)
        if undone.conflicts:
            raise CannotMove("home's files cannot be rolled back to that checkpoint", reasons=undone.conflicts)
        doubts = list(undone.doubts)
        if images.locks(img):
            doubts.append(describe_freed_locks("it was resumed after its processes at home had ended"))
        for doubt in doubts:
            await g.event("recover", "warning", reason=doubt)
        findings.add_warnings(old, doubts)
        await asyncio.to_thread(self.files.check, old, number, state, booted=about.boot != g.who.boot, force=trust)
        state.warnings += findings.add_warnings(old, self.files.doubts)
        self._resources.set_clock_offset(resumed(state, about, g.who.boot, clocks.now(), time.time()))
        job_description.assign(about, g.who)
        self.every, self._opened = about.every, True
        self._set_keep(about.keep)
        self._flags, self.strict = about.flags, about.strict
        self.number = self.restart_point = self.kept.adopt(old, number, about)
        self.files.on_adopted()
        self._resources.set_root(about.root)
        if replica := about.flags.get("replica"):
            self._resources.replicate_undo_log(replica, about.uid)
        if about.guarded:
            self.guarded = Guarded.from_map(about.guarded)
            self._resources.log_accesses(str(self.kept.directory / USED))

        async def begin() -> None:
            await self._set_mark(self.number)
            await self.files.resume(self.number, state)
            await self.restarter.start_keeper(self.kept.images(self.number), state)

        return state, begin

    async def _set_mark(self, number: int) -> None:
        """Log the guest's effects on files, pipes and terminals as following checkpoint ``number``."""
        mark = f.Mark(number=number, directory=str(self.kept.undo))
        await self._resources.files.ask(mark, f.Marked)
        self._resources.externals.mark(number)
        self.signals.mark(number)

    async def discard(self) -> None:
        """Delete the checkpoints and logs, because the guest now uses home's files directly, and its changes cannot be undone."""
        self._abort("the guest is at home")
        self._start = None
        if self._opened:
            self._opened = False
            await self._resources.files.ask(f.ForgetMarks(before=-1), f.MarksForgotten)
            self._resources.externals.forget(-1)
            self.signals.clear()
            self.kept.forget()

    async def on_root_exit(self, status: int) -> bool:
        """Retire the checkpoints in which the root is alive, and return whether the other processes can get their own.

        They cannot while those of a failed root are kept, because the undo log must continue.
        """
        self._abort("its first process has exited")
        async with self._one:
            if self._are_kept_after(status):
                self.on_exit(status)
                return False
            with contextlib.suppress(OSError):  # the deputy was killed
                self._root = self._about()
            self._is_replicated, self.guarded = False, None
            await self.discard()
            return True

    def on_renamed(self) -> None:
        """Keep further checkpoints under the guest's new PID."""
        self.kept = CheckpointDir.of(self._guest.who)
        self._set_keep(0)  # the exit status of the remaining processes is not known
        self.files.rename(self.kept)

    async def release_locks(self, status: int) -> None:
        """Release the file locks that the file server keeps for a restart, now that the guest has exited with ``status``."""
        if self._are_kept_after(status):
            await self._resources.files.stop()
        elif self._opened:
            with contextlib.suppress(OSError, EOFError, TimeoutError):  # the file server has exited, which has released them
                await self._resources.files.ask(f.ForgetMarks(before=-1), f.MarksForgotten)

    def _are_kept_after(self, status: int | None) -> bool:
        """Return whether the checkpoints outlast an exit with ``status``: after a failure with ``--keep``, but never on a guard."""
        return bool(self._keep and status and self._opened and not self._resources.root and self.kept.numbers())

    def on_exit(self, status: int | None) -> None:
        """Delete the checkpoints of a guest that has exited, or mark them as those of a failed job."""
        self._abort("the guest has ended")
        self._is_replicated, self._start = False, None  # warnings go into a file only if no restart will roll it back
        try:
            if self._are_kept_after(status):
                self.kept.note(dataclasses.replace(self.kept.about(), failed=True, guarded={}))
                return
        except (OSError, Damaged) as e:
            log.error("its checkpoints cannot be kept, because it would resume from them at the next boot: %s", e)
        try:
            if self._opened:
                self.kept.forget()
        except OSError as e:  # the exit status must be delivered all the same
            log.error("its checkpoints cannot be removed (%s): mosctl checkpoints drop %s, before the next boot", e, self.kept.name)

    def on_lost(self) -> None:
        """Keep the checkpoints of a lost guest for ``mosctl recover``, or remove its directory if there are none."""
        self._abort("the guest is lost")
        self.drop_start()
        if self._opened and not self.guarded and not self.kept.numbers():
            self.kept.forget()
