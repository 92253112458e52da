"""The home agent's side of :mod:`mig.checkpoints.files`: a job restarts with the files that it had, or stops and names them."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from typing import Any

from mig import timeouts
from mig.agent.resources.resources import Resources
from mig.checkpoints.disk import Damaged, Kept, State
from mig.checkpoints.files import ACCESSES, COPIES, accesses, scratch
from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import USED, Entry
from mig.checkpoints.files.verify import Inputs
from mig.checkpoints.home_files import user_of
from mig.errors import CannotMove
from mig.messages import file_server as f

_NAMED = 10
"""Files that an error names."""


class JobFiles:
    """Of the job whose checkpoints are ``kept``."""

    def __init__(self, kept: Kept, resources: Resources) -> None:
        self._kept, self._resources = kept, resources
        self.untracked = True
        """Whether the job has run before its file server tracked it."""
        self._introduced = False
        self._synced: set[bytes] = set()
        self._inputs: Inputs | None = None

    # -- taking a checkpoint -----------------------------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """While the guest still runs: copy what can be copied before the pause."""
        if not self._introduced:
            about = self._kept.about()
            words = [part for word in about.command for part in word.split("=", 1)]
            paths = [os.fsencode(os.path.join(about.directory, word)) for word in ["", *words]]
            await self._track(began=int(about.began * 1e9), paths=paths, untracked=self.untracked)
            self._introduced = True
        await self.manifest()

    async def manifest(self) -> list[dict[str, Any]]:
        """See :class:`mig.messages.file_server.ListFiles`."""
        return (await self._resources.files.ask(f.ListFiles(directory=str(self._kept.directory)), f.Listed, wait=timeouts.SAVED())).files

    async def mark(self, number: int) -> None:
        """What the guest reads from now on, it reads after this checkpoint."""
        await self._track(number=number)

    async def _track(self, **what: Any) -> bytes:
        order = f.TrackFiles(directory=str(self._kept.directory), **what)
        return (await self._resources.files.ask(order, f.Tracking, wait=timeouts.SAVED())).unwritten

    def sync(self, manifest: list[dict[str, Any]]) -> None:
        """Write its new copies to the disk.  Blocking."""
        entries = [Entry.from_map(m) for m in manifest]
        Copies(self._kept.directory / COPIES).sync([e for e in entries if e.digest not in self._synced])
        self._synced = {e.digest for e in entries}

    def forget(self, before: int) -> None:
        """Remove what only older checkpoints needed.  Blocking."""
        accesses.forget(self._kept.directory / ACCESSES, before)
        needed: list[Entry] = []
        for number in self._kept.numbers():
            with contextlib.suppress(Damaged):  # it is never restarted from
                needed += map(Entry.from_map, self._kept.state(number).files or ())
        Copies(self._kept.directory / COPIES).keep_only(needed)

    # -- restarting --------------------------------------------------------------------------------------------------------------------

    async def resume(self, number: int, state: State) -> bytes:
        """Have a file server, which may be a new one, track the job from this checkpoint on; returns what it could not write."""
        paths = [e.path for e in map(Entry.from_map, state.files or ()) if e.use & USED]
        self._introduced, self.untracked = state.files is not None, state.files is None
        return await self._track(number=number, paths=paths, began=int(self._kept.about().began * 1e9))

    def check(self, kept: Kept, number: int, state: State, *, unwritten: bytes = b"", booted: bool = False, force: bool = False) -> None:
        """After the undo: restore /tmp if home has ``booted``, and compare the job's inputs.  Raises :class:`CannotMove`.  Blocking."""
        user, root, lost = user_of(kept), kept.about().root, []
        if booted and not root:
            lost = scratch.restore([Entry.from_map(m) for m in state.files or ()], Copies(kept.directory / COPIES), user)
        self._inputs = Inputs(kept, number, state, user, root, unwritten)
        verdict = self._inputs.check()
        if reasons := verdict.fatal + ([] if force else lost + verdict.changed):
            more = [f"and {len(reasons) - _NAMED} more"] if len(reasons) > _NAMED else []
            hint = f"put them back as they were, then: mosctl recover {kept.name}"
            hint += "" if verdict.fatal else f"; or go on with them as they are now: mosctl recover --force {kept.name}"
            raise CannotMove("files that it uses are not as they were at its checkpoint", reasons=reasons[:_NAMED] + more, hint=hint)

    def adopted(self) -> None:
        """The checkpoint is a new process's, whose reads begin anew."""
        accesses.forget(self._kept.directory / ACCESSES, math.inf)

    @property
    def old(self) -> dict[str, str]:
        """Replaced files with whose old contents the job goes on, and their copies."""
        old = self._inputs.verdict.old if self._inputs is not None else {}
        return {path: str(self._kept.directory / COPIES / os.path.basename(copy)) for path, copy in old.items()}

    async def are_unchanged(self) -> bool:
        """Whether nothing that matters has changed since :meth:`check`, while the job waited for a node."""
        return self._inputs is None or await asyncio.to_thread(self._inputs.still_hold)

    def runs(self) -> None:
        """The restarted job has its files open."""
        self._inputs = None
