"""Garbage collection of move journals: verdicts whose source died before it acknowledged them (``known``), and damaged journals.

A deleted verdict reads as ``aborted``, which makes a source thaw its original. So verdicts never expire by age. A source that may still
ask has its own journal, from before the destination learns of the move until the outcome is known. A verdict is deleted only when the
source's node confirms that this journal is gone.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from mig import paths
from mig.guard.client import SILENT, ask
from mig.kernel import strictfs
from mig.messages.nodes import AskSettled, Settled
from mig.migration.journal import DAMAGED, PREPARED, Journal, keeper_lives
from mig.model import NodeInfo
from mig.tasks import beat
from omdiscd.events import Events

_SCAN_S = 2.0
_EMPTY = 30
"""Scans after which an empty journal is deleted. Its writer was killed between two system calls, and it means the same as no journal."""


class Verdicts:
    """The task that deletes obsolete move journals and reports damaged ones. ``pool`` returns all known nodes, including this one."""

    def __init__(self, pool: Callable[[], list[NodeInfo]], events: Events) -> None:
        self._pool, self._events = pool, events
        self._scans: dict[str, int] = {}
        """Number of consecutive scans in which each journal looked abandoned. One that is being written may look so once."""

    async def run(self) -> None:
        """Scan the journals periodically until cancelled."""
        while True:
            await beat(_SCAN_S)
            for source, mids in self._left_over().items():
                await self._settle(source, mids)

    def _left_over(self) -> dict[int, list[str]]:
        """Scan the journals, and return the abandoned moves to ask about, by source node id (0 if unknown)."""
        before, self._scans = self._scans, {}
        found: dict[int, list[str]] = {}
        for f in strictfs.glob(paths.JOURNAL, "[!.]*.*"):
            records = {r.name: r.data for r in Journal(f.stem, f.suffix[1:]).read()}
            orphaned = f.suffix == ".destination" and PREPARED in records and not keeper_lives(records[PREPARED])
            if records and not orphaned and DAMAGED not in records:
                continue
            scans = self._scans[f.name] = before.get(f.name, 0) + 1
            if not records and scans >= _EMPTY and f.suffix in (".source", ".destination"):
                f.unlink(missing_ok=True)
            if DAMAGED in records and scans == 2:
                why = f"{f} is damaged: a process whose move depends on it stays frozen; if mosps shows one, kill it and start it again"
                self._events.add("journal", mid=f.stem, outcome="failed", reason=why)
            if orphaned and (scans < 10 or scans % 30 == 0):  # an older version never answers
                found.setdefault(int(records[PREPARED].get("source", 0)), []).append(f.stem)
        return found

    async def _settle(self, source: int, mids: list[str]) -> None:
        if (node := next((n for n in self._pool() if n.id == source and n.state == "alive"), None)) is None:
            return
        with contextlib.suppress(*SILENT):  # it is asked again
            for mid in set(mids).intersection((await ask(node, AskSettled(mids=mids), Settled)).mids):
                Journal(mid, "destination").forget()
