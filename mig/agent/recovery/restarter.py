"""Rolls a lost guest's effects back to its last good checkpoint, and makes a stored guest of that checkpoint."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import NamedTuple

from mig import timeouts
from mig.agent.guest import HomeGuest
from mig.agent.keepers import Keepers
from mig.agent.recovery import job_start
from mig.agent.recovery.job_files import JobFiles
from mig.agent.recovery.stored_keeper import StoredKeeper
from mig.agent.resources.home_request import RequestBuilder
from mig.agent.resources.resources import Resources
from mig.checkpoints.disk import CheckpointDir, State
from mig.criu import images
from mig.errors import CannotMove, MigError, MoveFailed
from mig.guard import fetch_checkpoint
from mig.guard.state import Guarded
from mig.homefs.locks.killed_cell import describe_freed_locks
from mig.kernel import strictfs
from mig.messages import file_server as f
from mig.messages import home

log = logging.getLogger(__name__)

STARTS = 3
"""The limit of restarts from one checkpoint. A guest that brings its host down each time is declared lost."""


class RestartPoint(NamedTuple):
    """The checkpoint from which a guest was restarted."""

    number: int
    taken: float
    """The wall time at which it was taken."""
    guard: str
    """The name of the guard, if the checkpoint had to be fetched from there."""
    damaged: list[str]
    """What is wrong with the newer checkpoints that were skipped."""


class Restarter:
    """The restarts of one guest."""

    def __init__(self, guest: HomeGuest, keepers: Keepers, resources: Resources, requests: RequestBuilder, files: JobFiles) -> None:
        self._guest, self._keepers, self._resources, self._requests, self._files = guest, keepers, resources, requests, files
        self._fetched_from = ""
        self._damaged: list[str] = []
        self._starts: dict[int, int] = {}
        self._keeper: StoredKeeper | None = None  # of the guest that is being restarted

    async def restart(self, kept: CheckpointDir, guarded: Guarded | None, start: State | None) -> RestartPoint:
        """Restart from one of ``kept``, or else from the guard's replica or the job's ``start``. Only :class:`CannotMove` is final."""
        number, img, state = await self._find_last_good(kept, guarded, start)
        if not strictfs.exists(kept.undo):
            raise CannotMove(f"{kept.undo}, the undo log of its files, is missing")
        if self._guest.life.is_stored and self._resources.files.has_exited and self._starts.get(number):
            self._starts[number] -= 1  # it has brought no host down
        if self._starts.get(number, 0) >= STARTS:
            raise CannotMove(f"it was lost {STARTS} times after checkpoint {number}")
        try:
            self._resources.externals.rewind(number)
        except MoveFailed as e:
            raise CannotMove(e.message) from e
        if self._resources.files.has_exited and (self._resources.files.may_hold_locks or images.locks(img)):
            text = describe_freed_locks("its file server was killed")
            self._resources.conflicts.notify(home.Notice(kind="error", text=text, prints=True))
        await self._resources.restart_file_server()
        self._files.check_offsets(number)
        files = self._resources.files
        await files.ask(f.HandOver(), f.HandedOver)  # the locks stay held, so that nobody sees half-undone files
        undone = await files.ask(f.Undo(to=number, directory=str(kept.undo)), f.Undone, wait=timeouts.UNDOING())
        if undone.conflicts:
            raise CannotMove("home's files cannot be rolled back to its last checkpoint", reasons=undone.conflicts)
        log.info("checkpoint %d: %d file(s) rolled back, %d bytes", number, undone.files, undone.bytes)
        await asyncio.to_thread(self._files.on_undone, undone.warnings or [])
        unwritten = await self._files.resume(number, state)
        await asyncio.to_thread(self._files.check, kept, number, state, unwritten=unwritten)
        await self.start_keeper(img, state)
        self._starts[number] = self._starts.get(number, 0) + 1
        point = RestartPoint(number, state.taken, self._fetched_from, self._damaged)
        self._fetched_from, self._damaged = "", []
        return point

    async def start_keeper(self, img: Path, state: State) -> None:
        """Start a keeper that holds this checkpoint as a stored guest, and wait until it has reported that."""
        g = self._guest
        epoch = g.life.epoch + 1
        self._keepers.listener.expect(epoch, g.node.id, g.new_move_id())
        request = self._requests.build(epoch, "store") | {"facts": state.facts.to_map(), "patience": timeouts.factor()}
        self._keeper = StoredKeeper(request, img, state, self._files.old)
        await self._keeper.wait_for(g.until(lambda life: life.epoch >= epoch))

    async def _find_last_good(self, kept: CheckpointDir, guarded: Guarded | None, start: State | None) -> tuple[int, Path, State]:
        number, why = await asyncio.to_thread(kept.last_good)
        self._damaged += why
        if number:
            kept.drop(n for n in kept.numbers() if n > number)  # else pruning would keep the damaged ones in place of this one
            return number, kept.images(number), kept.state(number)
        if start is not None and strictfs.exists(kept.start):
            kept.clear()
            return job_start.NUMBER, kept.start, start
        if guarded is not None:
            try:
                number = await asyncio.to_thread(fetch_checkpoint.fetch, kept, guarded)
                self._fetched_from = guarded.node(guarded.guard).name
                return number, *await asyncio.to_thread(kept.load, number)
            except MigError as e:
                why.append(str(e))
        raise CannotMove("it has no checkpoint that can be used", reasons=why)

    async def drop_stored(self) -> None:
        """Kill the keeper of a failed attempt at a restart, and close its connections."""
        if self._keeper is not None:
            await self._keeper.end()
        self._keepers.listener.drop(self._guest.life.epoch + 1)
