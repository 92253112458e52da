"""The agent reads all that a file server has sent before its death."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

from mig import wire
from mig.agent.resources.mmap_conflict import ConflictResolver
from mig.homefs.callers import USES_LOCKS
from mig.messages.fileserver_queries import Caller, Doubt
from mig.messages.home import Notice


def test_a_warning_behind_a_query_that_cannot_be_answered_is_passed_on() -> None:
    notices: list[Notice] = []
    unused: Any = None
    ours, server = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with server:
        wire.send(server, **Caller(id=1, what=USES_LOCKS, tid=0, ino=0, name="").to_map())
        wire.send(server, **Doubt(text="a write is lost", unreliable=True).to_map())
    with ours:
        files: Any = SimpleNamespace(questions=ours)
        asyncio.run(ConflictResolver(unused, unused, unused, unused, unused, notices.append).listen(files, unused))
    assert [(n.text, n.unreliable) for n in notices] == [("a write is lost", True)]
