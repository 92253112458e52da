"""A home whose queries about the calling thread are answered with the keeper's own code."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator

from mig import wire
from mig.cell.resources import callers
from mig.homefs.callers import BY_DESCRIPTOR, BY_NAME
from mig.messages.fileserver_queries import Answer, Caller
from tests.support.kernel.homefs_host import Home

HELLO = "from mig.homefs import ioctls; ioctls.hello('.', 300, 300)"
"""What root runs on a host to announce that its keeper answers."""
_QUERIES = {BY_NAME: callers._uses_name, BY_DESCRIPTOR: callers._stats_descriptor}


def _answer(questions: socket.socket) -> None:
    questions.settimeout(None)
    with questions, contextlib.suppress(EOFError, ConnectionError):
        while True:
            if (m := wire.recv(questions))["op"] == Caller.op:
                q = Caller.from_map(m)
                yes = q.what in _QUERIES and _QUERIES[q.what](asyncio.run(callers._call(q.tid)), q.tid)
                wire.send(questions, **Answer(id=q.id, comes=yes).to_map())


@contextlib.contextmanager
def answered(change: str = "") -> Iterator[Home]:
    """Yield such a home; see :class:`Home`."""
    home = Home(asks=True, change=change)
    (keeper := threading.Thread(target=_answer, args=(home.questions.dup(),))).start()
    try:
        yield home
    finally:
        home.end()
        keeper.join()
