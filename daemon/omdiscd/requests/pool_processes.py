"""The processes of all nodes, for ``mosps --pool`` and the web page.

The node on which the user asks queries every live node and streams one item per node, so that a silent node delays no other and no
message grows with the pool.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from mig.checkpoints import listing
from mig.guard import state
from mig.messages import control, nodes
from mig.model import NodeInfo
from omdiscd.moves.targets import Targets
from omdiscd.requests.control import Call, Handler
from omdiscd.requests.pool_events import AT_ONCE


class PoolProcesses:
    """Answers the question of a tool for all nodes, and that of another node for this one."""

    def __init__(self, targets: Targets, rows: Callable[[], list[dict[str, Any]]]) -> None:
        """``rows`` returns this node's jobs and guests of all users."""
        self._targets, self._rows = targets, rows

    def table(self) -> dict[str, Handler]:
        """Return the handlers by op."""
        return {control.AskProcesses.op: self._serve}

    async def answer(self, asked: nodes.AskProcesses) -> nodes.Processes:
        """Return this node's report.  Command lines are left out: they may hold secrets, and other nodes have no need for them."""
        checkpoints = []
        if asked.checkpoints_of is not None:
            rows = await asyncio.to_thread(lambda: listing.rows([kept for kept, _ in state.jobs()]))
            checkpoints = [row | {"command": ""} for row in rows if asked.checkpoints_of in (0, row["uid"])]
        return nodes.Processes(guests=self._rows(), checkpoints=checkpoints)

    async def _serve(self, call: Call) -> control.Polled:
        asked, uid = call.read(control.AskProcesses), call.caller.uid
        call.end_with_client()
        question = nodes.AskProcesses(checkpoints_of=uid if asked.checkpoints else None)
        slots = asyncio.Semaphore(AT_ONCE)
        tasks = [asyncio.ensure_future(self._report(n, question, slots)) for n in self._targets.nodes() if n.state in ("alive", "suspect")]
        try:
            for task in asyncio.as_completed(tasks):
                report = await task
                if not asked.all and uid != 0:
                    report["guests"] = [g for g in report["guests"] if g.get("uid") == uid]
                await call.item(**report)
        finally:
            for pending in tasks:
                pending.cancel()
        return {"asked": len(tasks)}

    async def _report(self, n: NodeInfo, question: nodes.AskProcesses, slots: asyncio.Semaphore) -> control.NodeReport:
        answer: nodes.Processes | nodes.Unknown | None
        if n.id == self._targets.me().id:
            answer = await self.answer(question)
        else:
            async with slots:
                answer = await self._targets.processes(n, question)
        if isinstance(answer, nodes.Processes):
            return {"node": n.name, "guests": answer.guests, "checkpoints": answer.checkpoints, "missing": ""}
        why = "does not answer" if answer is None else "runs an older version, which cannot list its processes"
        return {"node": n.name, "guests": [], "checkpoints": [], "missing": f"{n.name} {why}"}
