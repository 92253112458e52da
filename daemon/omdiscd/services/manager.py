"""Runs a :class:`Director` for each configured service, and answers the requests about services."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from mig.errors import MigError
from mig.messages.services import AskFlows, AskServices, Flows, ServiceRow, Services
from mig.service_config import Service
from mig.tasks import beat, lasting
from omdiscd.moves.targets import Targets
from omdiscd.requests.control import Call, Handler
from omdiscd.services import plan
from omdiscd.services.director import Director


class ServiceManager:
    """The supervisor of this node's services. It follows the configuration, which a reload changes in place.

    ``announce`` sends this node's entry to the pool.
    """

    def __init__(self, targets: Targets, helpers: set[int], announce: Callable[[], None]) -> None:
        self._targets, self._helpers, self._announce = targets, helpers, announce
        self._running: dict[Service, tuple[Director, asyncio.Task[None]]] = {}

    async def run(self) -> None:
        """Start and stop directors until cancelled, and then stop all."""
        try:
            while True:
                await self._reconcile(self._targets.config.service)
                await beat(1)
        finally:
            await self._reconcile(())

    async def _reconcile(self, wanted: tuple[Service, ...]) -> None:
        stale = [service for service in self._running if service not in wanted]
        for service in stale:
            self._running[service][1].cancel()
        for service in stale:
            await asyncio.wait([self._running[service][1]])
            del self._running[service]
        for service in wanted:
            if service not in self._running:
                director = Director(service, self._targets, self._helpers, self._advertise)
                self._running[service] = director, asyncio.ensure_future(lasting(director.run))

    def _advertise(self) -> None:
        self._targets.me().serves = plan.encode({d.service.key: d.advert for d, _ in self._running.values() if d.advert})
        self._announce()

    def table(self) -> dict[str, Handler]:
        """Return the handler by op name."""
        return {AskServices.op: self._answer}

    async def _answer(self, call: Call) -> Services:
        call.read(AskServices)
        return {"services": self.rows()}

    def rows(self) -> list[ServiceRow]:
        """Return the state of each service as this node sees it."""
        return [_row(director) for director, _ in self._running.values()]

    async def flows(self, question: AskFlows) -> Flows:
        """Answer another node's request for connections."""
        for director, _ in list(self._running.values()):
            if director.service.address == question.address:
                with contextlib.suppress(MigError, OSError):  # the director reports it
                    if (flows := await director.flows(claimed=question.claimed)) is not None:
                        return Flows(flows=[list(flow) for flow in flows], is_known=True)
        return Flows()


def _row(director: Director) -> ServiceRow:
    service, members = director.service, director.members()
    ports = {}
    for port in service.ports:
        slots = {m.node.name: count for m, count in plan.shares(port, members)}
        ports[str(port)] = {m.node.name: slots.get(m.node.name, 0) / plan.SLOTS for m in members if port in m.advert.listening}
    return {
        "name": service.name, "address": service.address, "is_up": director.advert is not None, "error": director.error,
        "nodes": [m.node.name for m in members], "fronts": [m.node.name for m in members if m.advert.is_front], "shares": ports,
    }  # fmt: skip
