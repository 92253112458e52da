"""Journals that outlive their moves: verdicts whose source died before it could say ``known``, and damaged ones.

A forgotten verdict reads as ``aborted``, on which a source thaws its original.  So none goes by its age.  Whoever may ask has a journal on
the source's node, from before the destination hears of the move until its outcome is known; only that node's word that it is gone counts.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from mig import paths
from mig.guard.client import SILENT, ask
from mig.messages.nodes import AskSettled, Settled
from mig.migration.journal import DAMAGED, PREPARED, Journal, keeper_lives
from mig.model import NodeInfo
from mig.tasks import beat
from omdiscd.events import Events

_LOOK_S = 2.0
_EMPTY = 30
"""Looks after which an empty journal goes, which says the same as none: its writer was killed between two system calls."""


class Verdicts:
    """``pool``: the nodes as we know them, this one too."""

    def __init__(self, pool: Callable[[], list[NodeInfo]], events: Events) -> None:
        self._pool, self._events = pool, events
        self._looks: dict[str, int] = {}
        """How often each journal was found left over; one that is just being written may look so once."""

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await beat(_LOOK_S)
            for source, mids in self._left_over().items():
                await self._settle(source, mids)

    def _left_over(self) -> dict[int, list[str]]:
        """Moves to ask about now, by the id of their source; 0: that is not known."""
        before, self._looks = self._looks, {}
        found: dict[int, list[str]] = {}
        for f in paths.JOURNAL.glob("[!.]*.*"):
            records = {r.name: r.data for r in Journal(f.stem, f.suffix[1:]).read()}
            orphaned = f.suffix == ".destination" and PREPARED in records and not keeper_lives(records[PREPARED])
            if records and not orphaned and DAMAGED not in records:
                continue
            looks = self._looks[f.name] = before.get(f.name, 0) + 1
            if not records and looks >= _EMPTY and f.suffix in (".source", ".destination"):
                f.unlink(missing_ok=True)
            if DAMAGED in records and looks == 2:
                why = f"{f} is damaged: a process whose move depends on it stays frozen; if mosps shows one, kill it and start it again"
                self._events.add("journal", mid=f.stem, outcome="failed", reason=why)
            if orphaned and (looks < 10 or looks % 30 == 0):  # an older version never answers
                found.setdefault(int(records[PREPARED].get("source", 0)), []).append(f.stem)
        return found

    async def _settle(self, source: int, mids: list[str]) -> None:
        if (node := next((n for n in self._pool() if n.id == source and n.state == "alive"), None)) is None:
            return
        with contextlib.suppress(*SILENT):  # it is asked again
            for mid in set(mids).intersection((await ask(node, AskSettled(mids=mids), Settled)).mids):
                Journal(mid, "destination").forget()
