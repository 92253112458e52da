"""Answers the agent's questions and orders about splitting a child off the keeper's guest."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import time
from collections.abc import Awaitable, Callable

from mig import timeouts
from mig.cell.inspection import Host
from mig.cell.resources.services import Connect
from mig.cell.split.source import PLAN, SplitSource
from mig.cell.split.survey import Survey
from mig.errors import CannotMove, MigError
from mig.faults import Fault, reach
from mig.messages import departure
from mig.messages.split import AskPart, Part
from mig.migration.machine import Outcome
from mig.migration.runner import Result, Runner, as_error
from mig.os_errors import explain_exception

log = logging.getLogger(__name__)


class Splitter:
    """Splits children off ``keeper``'s guest, one at a time. ``obstacle`` returns why none can be split off now, or ""."""

    def __init__(self, keeper: Host, connect: Connect, obstacle: Callable[[], Awaitable[str]]) -> None:
        self._keeper, self._connect, self._obstacle = keeper, connect, obstacle
        self._survey: Survey | None = None
        self.inspections = 0
        """The number of inspections under way that may freeze and thaw the guest. They outlast the agent's timeout."""

    async def describe(self, asked: AskPart) -> None:
        """Inspect a child, and send the result to the agent."""
        keeper, self._survey = self._keeper, None
        self.inspections += not asked.dry_run
        try:
            if why := await self._obstacle():
                raise CannotMove(why)
            await reach(Fault.BEFORE_SURVEY)
            survey = Survey(keeper, asked)
            part = await survey.describe(dry_run=asked.dry_run)
            self._survey = survey
        except Exception as e:  # the agent asks nothing more until it has an answer
            log.info("process %d cannot be split off: %s", asked.pid, e, exc_info=not isinstance(e, (MigError, OSError)))
            part = Part(facts=dataclasses.replace(keeper.facts, reasons=[explain_exception(e).message]))
        self.inspections -= not asked.dry_run
        await keeper.tell_agent(part)

    async def split(
        self, order: departure.Move, progress: Callable[[str], None], doubt: Callable[[str], None], started: Callable[[Runner], None]
    ) -> departure.Moved:
        """Move the child that :meth:`describe` has inspected last, and return the outcome. ``started`` gets the runner of the move."""
        survey, self._survey = self._survey, None
        if survey is None or survey.pid != order.part:
            raise CannotMove(f"process {order.part} was not inspected")
        timeouts.adopt_peer_factor(order.to.patience)
        name, began = f"{survey.facts.comm} ({survey.pid})", time.monotonic()
        source = SplitSource(survey, order, self._connect)
        started(runner := Runner(source, list(PLAN), progress=progress, doubt=doubt))
        result = await runner.run(order.timeout, stretch=order.stretch)
        try:
            outcome = await self._conclude(source, result, name, began)
        except Exception:
            await self._spare_part(result)
            raise
        await self._spare_part(result)
        return outcome

    async def _spare_part(self, result: Result) -> None:
        """Never return if the part has arrived and the guest is lost. A failure report would kill the part, which outlives that loss."""
        if result.outcome is Outcome.ARRIVED and self._keeper.prepared.cell.is_dying():
            await asyncio.Future()  # the keeper cancels its tasks when it has reported the loss

    async def _conclude(self, source: SplitSource, result: Result, name: str, began: float) -> departure.Moved:
        has_arrived, node, to = result.outcome is Outcome.ARRIVED, self._keeper.node.name, source.dest.node.name
        try:
            await source.settled(result.outcome)
        except Exception as e:  # the outcome stands
            log.exception("the split of %s was not concluded", name)
            if has_arrived:
                why = f"{name} was killed, because its reverse deputy could not be started on {node}: {explain_exception(e).message}"
                return departure.Moved(ok=False, error=MigError(why).to_wire())
        finally:
            await source.close()
        if not has_arrived:
            return departure.Moved(ok=False, error=as_error(result, f"{name} could not be moved to {to}", node).to_wire())
        log.info("%s was split off to %s in %.2f s", name, to, time.monotonic() - began)
        return departure.Moved(ok=True, result={**result.times(), **source.moved()})
