"""The end of a proxied unix socket connection."""

from __future__ import annotations

import asyncio
import socket

import pytest

from mig.channels.sockets import SocketEnd
from tests.support.waiting import PATIENCE


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_SEQPACKET], ids=lambda kind: kind.name)
def test_the_last_message_of_a_peer_that_closes_with_unread_input_arrives(kind: socket.SocketKind) -> None:
    async def scenario() -> None:
        (guest, keepers), (service, agents) = (socket.socketpair(type=kind | socket.SOCK_NONBLOCK) for _ in range(2))
        with guest:
            keepers.sendall(b"unread")
            guest.sendall(b"last")
        ends = SocketEnd(keepers), SocketEnd(agents)
        try:
            for end, link in zip(ends, socket.socketpair(), strict=True):
                end.attach(link)
            async with asyncio.timeout(PATIENCE):
                assert [await asyncio.get_running_loop().sock_recv(service, 16) for _ in range(2)] == [b"last", b""]
        finally:
            service.close()
            for end in ends:
                end.close()

    asyncio.run(scenario())
