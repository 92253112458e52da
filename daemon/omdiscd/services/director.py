"""The loop of one service on this node: it updates the shares, learns flooded connections, and resets those of dead nodes."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import time
from collections.abc import Callable, Iterable
from typing import Any

from mig.errors import MigError
from mig.messages.services import AskFlows, Flows
from mig.service_config import Service
from mig.tasks import beat
from omdiscd.moves.targets import Targets
from omdiscd.services import attachment, nftables, plan, rules, sockets
from omdiscd.services.plan import Advert, Flow, Member

log = logging.getLogger(__name__)

_INTERVAL_S = 0.5
_RETRY_S = 2.0
_GRACE_S = 15.0
"""Seconds for which the connections of a node that has withdrawn are not reset, because its omdiscd may only be restarting."""
_PROBES = 3
"""How often the clients of a dead node are probed, a second apart."""


class Director:
    """This node's part in one service. ``changed`` is called when :attr:`advert` changes; helpers' PIDs are kept in ``helpers``."""

    def __init__(self, service: Service, targets: Targets, helpers: set[int], changed: Callable[[], None]) -> None:
        self.service, self._targets, self._helpers, self._changed = service, targets, helpers, changed
        self.advert: Advert | None = None
        self.error = ""
        """Why the service is not set up on this node, with the remedy."""
        self._table = rules.table_name(service)
        self._nft: nftables.Nftables | None = None
        self._seen: dict[str, tuple[Member, float]] = {}  # by MAC address: each recent member, and when it was last one
        self._listed: dict[str, list[Flow]] = {}  # by MAC address: the connections of a predecessor
        self._unclaimed: set[Flow] = set()
        self._lost: dict[Flow, int] = {}  # the probes that are still to be sent

    def members(self) -> list[Member]:
        """Return the nodes that take part in the service now."""
        me = self._targets.me()
        return plan.members(self.service.key, [me, *(n for n in self._targets.nodes() if n.id != me.id)])

    async def run(self) -> None:
        """Serve until cancelled. After a failure everything is removed and set up again."""
        while True:
            try:
                await self._serve()
            except (MigError, OSError) as e:
                error = f"{e.message}; {e.hint}".removesuffix("; ") if isinstance(e, MigError) else str(e)
                if error != self.error:
                    log.error("service %s: %s; retrying every %g s", self.service.name, error, _RETRY_S)
                self.error = error
            await asyncio.sleep(_RETRY_S)

    async def flows(self, *, claimed: bool) -> list[Flow] | None:
        """Return the flooded connections that this node has claimed recently, or else all that it has; None if that is unknown."""
        if self._nft is None:
            return None
        if claimed:
            return await self._nft.elements(f"inet {self._table} claimed")
        return await asyncio.to_thread(sockets.connections, self.service)

    async def _serve(self) -> None:
        interface = await attachment.find_interface(self.service)
        if not self.members() and (mac := await attachment.resolve(self.service, interface)) and not self.members():
            raise MigError(f"{self.service.address} is in use by another machine ({mac})", hint="choose a free address of that subnet")
        election = attachment.Election(self.service, interface, 254 - self._targets.me().id % 128, self._helpers)
        async with nftables.connect() as nft:
            await nft.run(rules.tables(self.service, interface.name, interface.mac))  # first, or flooded packets would be reset
            async with attachment.attach(self.service, interface):
                self._nft, self.error = nft, ""
                self._helpers.add(nft.pid)
                loops = [asyncio.ensure_future(loop) for loop in (self._steer(nft, interface, election), self._track(nft, interface))]
                try:
                    await asyncio.gather(*loops)
                finally:
                    for loop in loops:
                        loop.cancel()
                    await asyncio.gather(*loops, return_exceptions=True)
                    self._nft = None
                    self._helpers.discard(nft.pid)
                    self._advertise(None)
                    await election.resign()

    def _advertise(self, advert: Advert | None) -> None:
        if advert != self.advert:
            self.advert = advert
            self._changed()

    async def _steer(self, nft: nftables.Nftables, interface: attachment.Interface, election: attachment.Election) -> None:
        """Advertise this node, keep the rules in step with the pool, and stand for election."""
        loaded, began = "", time.monotonic()
        while True:
            self._advertise(Advert(interface.mac, election.is_front(), await asyncio.to_thread(sockets.listening, self.service)))
            members, now = self.members(), time.monotonic()
            self._seen |= {m.advert.mac: (m, now) for m in members}
            shares = {port: [(m.advert.mac, slots) for m, slots in plan.shares(port, members)] for port in self.service.ports}
            if (wanted := rules.steering(self.service, self._seen, shares)) != loaded or not nft.is_running:
                await nft.run(loaded := wanted)
            if not plan.may_be_front(self._targets.me(), members):
                await election.resign()
            elif now - began > 2 * self._targets.config.gossip_s:  # a front must know the other members first
                await election.stand()
            await beat(_INTERVAL_S)

    async def _track(self, nft: nftables.Nftables, interface: attachment.Interface) -> None:
        """Find the owners of flooded connections, and have the clients of connections without an owner reset."""
        began = time.monotonic()
        while True:
            await beat(1)
            await self._drop_departed(nft)
            await self._list_predecessor()
            if unknown := set(await nft.elements(f"netdev {self._table} unknown")):
                await self._resolve(nft, unknown, interface.mac, is_settled=time.monotonic() - began > _GRACE_S)
            if self._lost:
                await asyncio.to_thread(sockets.probe, self.service, list(self._lost))
                self._lost = {flow: left - 1 for flow, left in self._lost.items() if left > 1}

    async def _drop_departed(self, nft: nftables.Nftables) -> None:
        """Forget the members that have died, rebooted or withdrawn for good, and mark their connections as lost."""
        nodes, now = {n.id: n for n in self._targets.nodes()}, time.monotonic()
        for mac, (member, when) in list(self._seen.items()):
            node = nodes.get(member.node.id)
            if node is None or node.state == "dead" or node.boot != member.node.boot or now - when > _GRACE_S:
                del self._seen[mac]
                self._mark_lost(self._listed.pop(mac, ()))
                self._mark_lost(flow[:3] for flow in await nft.elements(f"netdev {self._table} flows_tcp") if flow[3] == mac)

    def _mark_lost(self, flows: Iterable[Flow]) -> None:
        self._lost |= dict.fromkeys(flows, _PROBES)

    async def _list_predecessor(self) -> None:
        """Fetch the connections of the previous member, so that their clients can be reset even if it dies as the front."""
        member = plan.predecessor(self._targets.me().id, [m for m, _ in self._seen.values()])
        if member is not None and member.node.state == "alive" and (flows := await self._ask(member, claimed=False)) is not None:
            self._listed = {member.advert.mac: flows}

    async def _resolve(self, nft: nftables.Nftables, unknown: set[Flow], own_mac: str, *, is_settled: bool) -> None:
        """Direct each flooded connection to the member that claims it. One that all members deny twice comes here, to be reset."""
        members = [m for m, _ in self._seen.values()]
        answers = await asyncio.gather(*(self._ask(m, claimed=True) for m in members))
        owners = {flow: m.advert.mac for m, flows in zip(members, answers, strict=True) for flow in unknown.intersection(flows or ())}
        unclaimed = unknown - owners.keys() if is_settled and None not in answers else set()
        lost, self._unclaimed = unclaimed & self._unclaimed, unclaimed
        self._mark_lost(lost)
        if owners := owners | dict.fromkeys(lost, own_mac):
            await nft.run(rules.assignment(self.service, owners))

    async def _ask(self, member: Member, *, claimed: bool) -> list[Flow] | None:
        if member.node.id == self._targets.me().id:
            return await self.flows(claimed=claimed)
        answer = await self._targets.ask_for(member.node, AskFlows(address=self.service.address, claimed=claimed), Flows)
        return _checked(answer.flows, self.service) if answer is not None and answer.is_known else None


def _checked(flows: list[list[Any]], service: Service) -> list[Flow] | None:
    """Return the flows of another node's answer, or None if it is malformed."""
    family = ipaddress.IPv6Address if service.is_ipv6 else ipaddress.IPv4Address
    try:
        return [(str(family(str(client))), int(port) & 0xFFFF, int(ours) & 0xFFFF) for client, port, ours in flows[: rules.MAX_LISTED]]
    except (TypeError, ValueError):
        return None
