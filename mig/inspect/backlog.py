"""Check a frozen tree for unaccepted Unix socket connections that CRIU cannot dump.

CRIU can recreate such a connection if both ends belong to the tree, both are open, and no data has been sent; sent data is in a queue
that can only be read after accept(2). Servers accept quickly, so a freeze that finds such a connection is retried. One that is never
accepted is found before the move begins.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Iterable

from mig import timeouts
from mig.inspect.sockets import UnixDiag


def not_now(diag: UnixDiag, pids: Iterable[int]) -> str:
    """Return what prevents dumping the frozen processes ``pids`` now, phrased to follow "it has …", or "" if nothing does.

    Costs one sock_diag query, and more only if some listener in this network namespace has a pending connection.
    """
    if not (waiting := diag.unaccepted()):
        return ""
    ours = set[int]()
    for p in pids:
        ours |= _sockets(p)
    for listener, clients in waiting.items():
        if listener not in ours:
            if ours.intersection(clients):
                return "a connection by a unix socket that a process outside of its tree has not accepted yet"
        elif 0 in clients:
            return "a connection by a unix socket that was closed before it was accepted"
        elif any(diag.unread(ino) for ino in clients):
            return "data on a connection by a unix socket that is not accepted yet"
    return ""


async def lasting(root: int, members: Callable[[], Iterable[int]]) -> str:
    """Wait until :func:`not_now` has no objection to the running tree of ``root``, and return "". Return the objection on timeout."""
    deadline = time.monotonic() + timeouts.BETWEEN()
    with contextlib.closing(UnixDiag(root)) as diag, contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
        while diag.unaccepted() and (what := not_now(diag, members())):
            if time.monotonic() > deadline:
                return what
            await asyncio.sleep(0.005)
    return ""


def _sockets(pid: int) -> set[int]:
    """Return the inodes of the sockets that a process has open."""
    out = set()
    try:
        with os.scandir(f"/proc/{pid}/fd") as fds:
            for fd in fds:
                target = os.readlink(fd.path)
                if target.startswith("socket:["):
                    out.add(int(target[len("socket:[") : -1]))
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        pass  # a zombie, or one that ended meanwhile
    return out
