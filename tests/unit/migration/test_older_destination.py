"""What a destination of the first release cannot do is refused when it has answered, before the process is touched."""

from __future__ import annotations

import asyncio
import socket

import pytest

from mig import wire
from mig.errors import CannotMove
from mig.migration.peer import Destination
from mig.model import NodeInfo

FIRST_RELEASE = {"op": "prepared", "took_ms": 50.0}


def ask(**request: object) -> Destination:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)

    class Near(Destination):
        async def _connect(self) -> socket.socket:
            return ours

    async def prepare() -> Destination:
        dest = Near(NodeInfo(id=3, name="n3", addr="10.0.0.3", port=7230, boot="b"))
        await dest.ask_for_cell(request)
        await dest.prepared()
        return dest

    with ours, theirs:
        wire.send(theirs, **FIRST_RELEASE)
        return asyncio.run(prepare())


def test_it_gets_no_job_that_is_to_be_saved() -> None:
    assert not ask().connects
    with pytest.raises(CannotMove, match="n3 runs an older version, which takes no checkpoints"):
        ask(saves=True)
