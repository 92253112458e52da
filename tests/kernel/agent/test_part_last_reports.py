"""The last reports of a reverse deputy count, even if it has not read all of its orders."""

from __future__ import annotations

import asyncio
import socket

from mig.agent.split.relay import Relay
from mig.deputy.link import HEAD


def test_the_group_survives_a_reverse_deputy_that_is_killed_with_an_unread_order() -> None:
    async def run() -> None:
        ours, deputy = socket.socketpair(type=socket.SOCK_SEQPACKET)
        relay = Relay(ours, {}, {}, lambda *_: None, lambda *_: asyncio.sleep(0), lambda: None, ())
        with deputy:
            await relay.cancel_death_signal()
            deputy.sendall(HEAD.pack(b"K", 0, 0))
        await relay.run()
        await relay.close()
        assert relay.has_group_survived

    asyncio.run(run())
