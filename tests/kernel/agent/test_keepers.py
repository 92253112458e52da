"""The agent's links to its keepers."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace

from mig import wire
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.messages import home
from mig.tasks import Tasks
from tests.support.waiting import PATIENCE


def test_a_keeper_gets_its_kill_order_although_it_has_just_sent_a_message() -> None:
    """Without the order it would take the end of the link for the agent's death, and report its guest as lost."""
    handled = []

    async def main() -> wire.Map:
        async def on_message(_: KeeperLink, m: wire.Map) -> None:
            handled.append(m["op"])
            keepers.drop_all(kill=True)

        guest = SimpleNamespace(tasks=Tasks(), post=lambda _: None, life=SimpleNamespace(epoch=1))
        keepers = Keepers(guest, lambda _: None, on_message, lambda _: None, lambda *_: None)
        ours, theirs = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        with ours, theirs:
            for op in ("first", "second"):
                await wire.asend(theirs, op=op)
            keepers._accept(KeeperLink(ours, 1))
            async with asyncio.timeout(PATIENCE):
                order = await wire.arecv(theirs)
                while ours.fileno() >= 0:
                    await asyncio.sleep(0.001)
        return order

    assert asyncio.run(main())["op"] == home.Kill.op and handled == ["first"]
