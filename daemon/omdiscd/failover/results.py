"""Jobs of this node that their guards have taken over: their files here go back to where the guard went on, and the results come home."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from typing import Any
from weakref import WeakValueDictionary

from mig.checkpoints import disk
from mig.checkpoints.disk import ENDED, About, Damaged, Kept
from mig.errors import MigError
from mig.guard import state
from mig.guard.client import SILENT, ask
from mig.guard.state import Guarded
from mig.kernel import pidfd
from mig.messages import nodes
from mig.model import ProcessId
from omdiscd.events import Events

log = logging.getLogger(__name__)

_LOOK_S = 5.0


class ComingHome:
    """Looks after them."""

    def __init__(self, events: Events) -> None:
        self.events = events
        self._said: dict[int, str] = {}
        self._busy = WeakValueDictionary[str, asyncio.Lock]()

    def busy(self, job: str) -> asyncio.Lock:
        """Held by who puts the job's files back, fetches its results, or has it go on here."""
        return self._busy.setdefault(job, asyncio.Lock())

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await asyncio.sleep(_LOOK_S)
            for kept in await asyncio.to_thread(disk.everything):
                if _is_elsewhere(kept):
                    async with self.busy(kept.name):
                        if _is_elsewhere(kept):
                            await self._look(kept)

    async def _look(self, kept: Kept) -> None:
        try:
            await self._look_at(kept, kept.about())
        except Damaged:
            return
        except (MigError, OSError) as e:
            log.error("job %s of another node's guard: %s", kept.name, e)

    async def _look_at(self, kept: Kept, about: About) -> None:
        g = state.of(about)
        if g is None:
            return
        guard = g.node(g.guard)
        try:
            answer = await ask(guard, nodes.AskPermit(job=g.job), nodes.Permit)
        except SILENT:
            return
        if not answer.taken:
            error = MigError(f"{guard.name} knows nothing of it any more", hint=f"mosctl recover --force {kept.name}")
            self._tell(about, "it had gone to its guard", {"error": error.to_wire()})
            return
        if kept.elsewhere != "put back" and answer.mark is not None and answer.mark >= 0:
            said = await self._help(kept, "--to", str(answer.mark))
            kept.goes_elsewhere("put back")
            if said.get("conflicts") or said.get("error"):
                self._tell(about, "its files here are not as they were when that went on", said)
        if answer.ended is None and answer.lacks:
            await self._help(kept, "--supply")
        if answer.ended is not None:
            await self._fetch(kept, about, g, answer.ended)

    async def _fetch(self, kept: Kept, about: About, g: Guarded, status: int) -> None:
        said = await self._help(kept, "--fetch")
        name = g.node(g.guard).name
        if said.get("error"):
            self._tell(about, f"its results cannot come from {name}", said)
            return
        conflicts, out = list(said["conflicts"]), said["output"]
        why = f"it has ended on {name}, its guard, and its files have come home"
        why += f"; what it has said since is in {out}" if out else ""
        why += f"; others have changed {', '.join(conflicts[:5])}, too: its own version is in {said['apart']}" if conflicts else ""
        self.events.add("guard", pid=about.pid, comm=about.comm, outcome="came home", status=status, reason=why, conflicts=conflicts)
        state.note_over(g)
        if pidfd.still(ProcessId(about.pid, about.start, about.boot)):
            kept.goes_elsewhere(f"{ENDED}{status}")  # its agent waits for that
        else:
            await asyncio.to_thread(kept.forget)

    async def complete(self, kept: Kept, about: About) -> None:
        """A job that has a guard is to go on here: get its checkpoint from there if the ones here are lost.  Raises :class:`MigError`."""
        said = await self._help(kept, "--complete")
        if said.get("error"):
            raise MigError.from_wire(said["error"])
        if "fetched" in said and (g := state.of(about)) is not None:
            why = f"its checkpoints here were lost or damaged: one came back from its guard {g.node(g.guard).name}"
            self.events.add("guard", pid=about.pid, comm=about.comm, outcome="gave back", reason=why)

    def _tell(self, about: About, what: str, said: dict[str, Any]) -> None:
        error = MigError.from_wire(said["error"]).lines() if said.get("error") else list(said["conflicts"])
        if self._said.get(about.pid) != (text := "; ".join([what, *error])):
            self._said[about.pid] = text
            self.events.add("guard", pid=about.pid, comm=about.comm, outcome="failed", reason=text)

    async def _help(self, kept: Kept, *args: str) -> dict[str, Any]:
        command = [sys.executable, "-m", "mig.guard.fetch_results", "--kept", str(kept.directory), *args]
        child = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE)
        try:
            out, _ = await child.communicate()
        except asyncio.CancelledError:
            child.kill()
            raise
        if child.returncode or not out:
            return {"error": MigError(f"its helper ended with status {child.returncode}").to_wire()}
        said: dict[str, Any] = json.loads(out)
        return said


def _is_elsewhere(kept: Kept) -> bool:
    return bool(kept.elsewhere) and not kept.elsewhere.startswith(ENDED)
