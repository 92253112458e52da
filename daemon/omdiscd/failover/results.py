"""Home's side after a failover: rolls a job's files back to the checkpoint from which its guard resumed, and fetches the results."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
from typing import Any
from weakref import WeakValueDictionary

from mig.checkpoints import disk
from mig.checkpoints.disk import ENDED, About, CheckpointDir, Damaged
from mig.checkpoints.files import findings
from mig.errors import MigError
from mig.guard import state
from mig.guard.client import SILENT, ask
from mig.guard.job_output import DIVERTED
from mig.guard.state import Guarded
from mig.kernel import pidfd
from mig.messages import nodes
from mig.model import ProcessId
from omdiscd.events import Events

log = logging.getLogger(__name__)

_POLL_S = 5.0
_NOT_ROLLED_BACK = "its files here differ from the checkpoint from which its guard resumed it"


class ResultFetcher:
    """The task that tracks this node's failed-over jobs and fetches their results from their guards."""

    def __init__(self, events: Events) -> None:
        self.events = events
        self._reported: dict[int, str] = {}
        self._busy = WeakValueDictionary[str, asyncio.Lock]()

    def busy(self, job: str) -> asyncio.Lock:
        """Return the lock that serializes rolling back the files of ``job``, fetching its results, and restarting it here."""
        return self._busy.setdefault(job, asyncio.Lock())

    async def run(self) -> None:
        """Poll the guards of failed-over jobs until cancelled."""
        while True:
            await asyncio.sleep(_POLL_S)
            for kept in await asyncio.to_thread(disk.everything):
                if _is_elsewhere(kept):
                    async with self.busy(kept.name):
                        if _is_elsewhere(kept):
                            await self._poll(kept)

    async def _poll(self, kept: CheckpointDir) -> None:
        try:
            await self._poll_guard(kept, kept.about())
        except Damaged:
            return
        except (MigError, OSError) as e:
            log.error("job %s of another node's guard: %s", kept.name, e)

    async def _poll_guard(self, kept: CheckpointDir, about: About) -> None:
        g = state.of(about)
        if g is None:
            return
        guard = g.node(g.guard)
        try:
            answer = await ask(guard, nodes.AskPermit(job=g.job), nodes.Permit)
        except SILENT:
            return
        if not answer.taken:
            error = MigError(f"{guard.name} no longer knows the job", hint=f"mosctl recover --force {kept.name}")
            self._report_failure(about, "it had failed over to its guard", {"error": error.to_wire()})
            return
        if kept.elsewhere != "put back" and answer.mark is not None and answer.mark >= 0:
            report = await self._run_helper(kept, "--to", str(answer.mark))
            if report.get("error"):  # its results need the files as they were, so they wait
                self._report_failure(about, "its files here cannot be rolled back yet; that is retried", report)
                return
            if report["conflicts"]:
                self._report_failure(about, _NOT_ROLLED_BACK, report)
                await asyncio.to_thread(findings.add_warnings, kept, [_NOT_ROLLED_BACK])
            await asyncio.to_thread(findings.add_warnings, kept, report.get("doubts", []))
            kept.record_takeover("put back")
            for doubt in report.get("doubts", ()):
                self.events.add("recover", pid=about.pid, comm=about.comm, outcome="warning", reason=doubt)
        if answer.ended is None and answer.lacks and (report := await self._run_helper(kept, "--supply")).get("error"):
            self._report_failure(about, f"the files that it waits for cannot be sent to {guard.name}", report)
        if answer.ended is not None:
            await self._fetch(kept, about, g, answer.ended)

    async def _fetch(self, kept: CheckpointDir, about: About, g: Guarded, status: int) -> None:
        report = await self._run_helper(kept, "--fetch")
        name = g.node(g.guard).name
        if report.get("error"):
            self._report_failure(about, f"its results cannot be fetched from {name}", report)
            return
        conflicts, out = list(report["conflicts"]), report["output"]
        why = f"it has ended on {name}, its guard, and its files have come home"
        why += f"; its output since the failover is in {out}" if out else ""
        apart = f"others have changed {', '.join(conflicts[:5])}, too, or home denies that: its own version is in {report['apart']}"
        why += f"; {apart}" if conflicts else ""
        new = [apart] * bool(conflicts) + [DIVERTED + (out or f"the terminal of mosctl recover on {name}")]
        warnings = await asyncio.to_thread(findings.add_warnings, kept, new)  # its agent prints them
        if not status and (conflicts or _NOT_ROLLED_BACK in warnings):
            status = os.EX_IOERR << 8
        self.events.add("guard", pid=about.pid, comm=about.comm, outcome="came home", status=status, reason=why, conflicts=conflicts)
        state.note_over(g)
        if pidfd.still(ProcessId(about.pid, about.start, about.boot)):
            kept.record_takeover(f"{ENDED}{status}")  # its agent waits for that
        else:
            await asyncio.to_thread(kept.forget)

    async def complete(self, kept: CheckpointDir, about: About) -> None:
        """Fetch a job's checkpoint from its guard if the local ones are lost or damaged. Raises :class:`MigError`."""
        report = await self._run_helper(kept, "--complete")
        if report.get("error"):
            raise MigError.from_wire(report["error"])
        if "fetched" in report and (g := state.of(about)) is not None:
            why = f"its checkpoints here were lost or damaged: one came back from its guard {g.node(g.guard).name}"
            self.events.add("guard", pid=about.pid, comm=about.comm, outcome="gave back", reason=why)

    def _report_failure(self, about: About, what: str, report: dict[str, Any]) -> None:
        error = [MigError.from_wire(report["error"]).one_line()] if report.get("error") else list(report["conflicts"])
        if self._reported.get(about.pid) != (text := "; ".join([what, *error])):
            self._reported[about.pid] = text
            self.events.add("guard", pid=about.pid, comm=about.comm, outcome="failed", reason=text)

    async def _run_helper(self, kept: CheckpointDir, *args: str) -> dict[str, Any]:
        command = [sys.executable, "-m", "mig.guard.fetch_results", "--kept", str(kept.directory), *args]
        child = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, cwd="/")
        try:
            out, _ = await child.communicate()
        except asyncio.CancelledError:
            child.kill()
            raise
        if child.returncode or not out:
            return {"error": MigError(f"its helper ended with status {child.returncode}").to_wire()}
        report: dict[str, Any] = json.loads(out)
        return report


def _is_elsewhere(kept: CheckpointDir) -> bool:
    return bool(kept.elsewhere) and not kept.elsewhere.startswith(ENDED)
