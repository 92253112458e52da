"""Remote administration: root of one node blocks, unblocks or empties another. :class:`AdminOrders` decides whether that is permitted."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Mapping
from typing import Any

from mig import timeouts, wire
from mig.errors import MigError, NotPermitted
from mig.messages import nodes
from mig.messages.message import read
from mig.model import NodeInfo
from mig.trust import links
from mig.trust.store import Peer
from omdiscd.owner.admin_orders import AdminOrders, Item

log = logging.getLogger(__name__)

_SILENCE = 30
"""Seconds of silence after which the connection to a node that is expelling its guests is considered dead."""


async def ask(n: NodeInfo, order: nodes.Steer, item: Item) -> dict[str, Any]:
    """Send ``order`` to node ``n``, pass its progress reports to ``item``, and return its result or raise its error."""
    try:
        s = await links.connect(n.id, n.addr, n.port, timeout=timeouts.STEERED(n.patience), dead_after=_SILENCE)
    except (OSError, TimeoutError) as e:
        raise MigError(f"{n.name} cannot be reached: {links.silence(e)}; nothing was changed there") from e
    with s:
        begun = False
        try:
            await wire.asend(s, **order.to_map())
            while True:
                async with asyncio.timeout(None if begun else timeouts.STEERED(n.patience)):
                    m = await wire.arecv(s)
                if news := read(m, nodes.Item):
                    begun = True
                    await item(**news.item)
                elif done := read(m, nodes.Done):
                    break
                else:
                    raise MigError(f"the omdiscd of {n.name} knows no orders of other nodes", hint=f"type it on {n.name}, or update it")
        except (EOFError, OSError, TimeoutError) as e:  # (a client that is gone is a ClientGone)
            left = "; it stays blocked and keeps evicting its guests" if begun else "; whether it was done is not known"
            raise MigError(f"the connection to {n.name} broke: {str(e) or 'no answer'}{left}", hint="mosctl status shows the nodes") from e
    if not done.ok:
        raise MigError.from_wire(done.error)
    return done.result or {}


class RemoteAdmin:
    """The server for administrative orders from other nodes."""

    def __init__(self, admin: AdminOrders, nodes: Callable[[], list[NodeInfo]]) -> None:
        self.admin, self._nodes = admin, nodes

    async def serve(self, conn: socket.socket, order: nodes.Steer, peer: Peer) -> None:
        """Carry out an order of ``peer``, whose certificate was proved."""

        async def item(**news: Any) -> None:
            await wire.asend(conn, **nodes.Item(item=news).to_map())

        with contextlib.suppress(OSError):  # the requester has disconnected; the operation continues
            try:
                result = await self._do(order, peer, item)
            except MigError as e:
                await wire.asend(conn, **nodes.Done(ok=False, error=e.to_wire()).to_map())
            else:
                await wire.asend(conn, **nodes.Done(ok=True, result=dict(result)).to_map())

    async def _do(self, order: nodes.Steer, peer: Peer, item: Item) -> Mapping[str, Any]:
        asker = next((n for n in self._nodes() if n.id == peer.id), None)
        if asker is None:
            raise NotPermitted(f"node {peer.id} ({peer.name}) is not known here yet", hint="try again in a moment")
        self.admin.permit(asker)
        by = asker.name.strip() or f"node {asker.id}"  # never "", which means somebody here
        do = order.do[:20]
        log.info("root of %s orders: %s", by, do)
        match do:
            case "block":
                self.admin.block(by)
                return {}
            case "noblock":
                return self.admin.noblock(by)
            case "expel":
                return await self.admin.expel(item, fast=order.fast is True, by=by)
        raise MigError(f"this omdiscd knows no order {do!r}")
