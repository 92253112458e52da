"""Requests on a channel's framed connection."""

from __future__ import annotations

import asyncio
import socket

import pytest

from mig.channels.frames import Frame, Kind, header
from mig.channels.link import Link
from tests.support.kernel.channels_lab import connection, until
from tests.support.waiting import PATIENCE


def test_overlapping_requests_each_get_their_acknowledgment() -> None:
    """A move's STOP can be sent while the SYNC of a Ctrl-Z is still unanswered."""

    async def scenario() -> None:
        received: list[Frame] = []
        lost: list[Exception] = []
        near, far = (Link(sock, received.append, lost.append) for sock in connection())
        near.start()
        far.start()
        try:
            requests = [asyncio.create_task(near.request(kind)) for kind in (Kind.SYNC, Kind.STOP)]
            await until(lambda: len(received) == 2)
            for frame, request in zip(received, requests, strict=True):
                far.send(Kind.ACK, frame.payload)
                await asyncio.wait_for(request, PATIENCE)
            assert not lost
        finally:
            near.close()
            far.close()

    asyncio.run(scenario())


def test_a_failed_send_does_not_drop_the_frames_that_have_arrived() -> None:
    async def scenario() -> None:
        seen: list[bytes | None] = []
        ours, peer = socket.socketpair()
        link = Link(ours, lambda frame: seen.append(frame.payload), lambda _: seen.append(None))
        link.start()
        with peer:
            peer.sendall(header(Kind.DATA, 4) + b"last")
        with pytest.raises(ConnectionError):
            await link.request(Kind.SYNC)
        assert seen == [b"last", None]

    asyncio.run(asyncio.wait_for(scenario(), PATIENCE))


def test_a_failed_send_ends_a_link_that_does_not_receive_yet() -> None:
    async def scenario() -> None:
        ours, peer = socket.socketpair()
        peer.close()
        with pytest.raises(ConnectionError):
            await Link(ours, lambda _: None, lambda _: None).request(Kind.SYNC)

    asyncio.run(asyncio.wait_for(scenario(), PATIENCE))
