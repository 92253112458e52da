"""A home whose queries about the calling thread are answered with the keeper's own code."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator

from mig import wire
from mig.cell.resources import callers
from mig.homefs.callers import BY_DESCRIPTOR, BY_NAME, IS_TOO_LONG
from mig.messages.fileserver_queries import Answer, Caller, Used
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
                if q.what == IS_TOO_LONG:
                    yes = callers._is_too_long(asyncio.run(callers._call(q.tid)), q.tid, q.ino, int(q.name))
                else:
                    yes = q.what in _QUERIES and _QUERIES[q.what](asyncio.run(callers._call(q.tid)), q.tid)
                wire.send(questions, **Answer(id=q.id, comes=yes).to_map())
            elif m["op"] == Used.op:  # a slow read(2) looks like a page fault
                wire.send(questions, **Answer(id=m["id"], comes=False).to_map())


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
