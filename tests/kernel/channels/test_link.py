"""Requests on a channel's framed connection."""

from __future__ import annotations

import asyncio

from mig.channels.frames import Frame, Kind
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
