"""Deliver a guest's output before its next change to a file, if other processes write to the same pipe.

Parallel jobs take turns to print by a file lock, a lock directory or a flag file. Their output is buffered on its way home, and would be
overtaken by that of the next job. The relay (``mig/relay/output_order.c``) therefore holds such a change, and sends a ticket that is echoed
here when the output is in home's pipes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
import time
from collections.abc import Callable
from functools import partial

from mig import timeouts
from mig.channels.cell_pipe import CellOutput
from mig.tasks import Tasks, all_of
from mig.trust import links

STALLED_S = 30.0
"""Seconds for which a change waits for a pipe's reader, which may itself be waiting for that change."""
_HEARTBEAT_S = 0.5
_NO_TICKET = bytes(8)


class OutputOrder:
    """The keeper's side, for one guest. ``is_freezing`` tells whether a move, checkpoint or freeze waits for the guest.

    ``has_moved``: output from an earlier host may be buffered at home. ``is_root``: requests of root may be the guest's.
    """

    def __init__(self, is_freezing: Callable[[], bool], *, has_moved: bool, is_root: bool) -> None:
        self._is_freezing, self._has_moved = is_freezing, has_moved
        self.warnings: list[str] = []
        """The warnings that the user has yet to get."""
        self._has_warned = False
        self._outputs: list[CellOutput] = []
        self._tasks = Tasks()
        self._delivery: asyncio.Future[None] | None = None
        self._arrived_at: float | None = None  # since when the delivery waits only for a reader
        self._pipes, self._dirty = select.epoll(), os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._relay, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with theirs:
            links.order_output(theirs.fileno(), self._pipes.fileno(), self._dirty, is_root=is_root)
        self._tasks.spawn(self._serve())

    def add(self, output: CellOutput) -> None:
        """Order the changes after this output too. Idempotent."""
        if output not in self._outputs:
            self._outputs.append(output)
            output.watch(self._pipes, partial(os.eventfd_write, self._dirty, 1), is_dirty=self._has_moved)

    async def _serve(self) -> None:
        with self._relay, contextlib.suppress(ConnectionError):  # the relay has died, and the mount with it
            while ticket := await asyncio.get_running_loop().sock_recv(self._relay, len(_NO_TICKET)):
                if ticket == _NO_TICKET:
                    self._warn("its host did not send it in time")
                    continue
                if self._delivery is None or self._delivery.done():  # else the user was warned, and the reader is still stalled
                    self._arrived_at, self._delivery = None, self._tasks.spawn(self._deliver())
                    await self._wait(self._delivery)
                await asyncio.get_running_loop().sock_sendall(self._relay, ticket)

    async def _deliver(self) -> None:
        with contextlib.suppress(ConnectionError):  # the guest's exit reports a lost channel
            written = await all_of(*(output.flush() for output in self._outputs if output.is_dirty))
            self._arrived_at = time.monotonic()
            await all_of(*written)
        if not any(output.is_dirty for output in self._outputs):
            with contextlib.suppress(BlockingIOError):
                os.eventfd_read(self._dirty)

    async def _wait(self, delivery: asyncio.Future[None]) -> None:
        while (await asyncio.wait([delivery], timeout=_HEARTBEAT_S))[1]:
            stalled_s = time.monotonic() - self._arrived_at if self._arrived_at is not None else 0.0
            if stalled_s > _HEARTBEAT_S and self._is_freezing():
                return self._warn("its reader was stalled during a move or checkpoint")
            if stalled_s > STALLED_S * timeouts.factor():
                return self._warn(f"its reader was more than {STALLED_S:g} s behind")
            await asyncio.get_running_loop().sock_sendall(self._relay, _NO_TICKET)

    def _warn(self, why: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self.warnings.append(f"its output may be interleaved with that of others in the same pipe, because {why}; check that output")

    def close(self) -> None:
        """Release all changes. The outputs must be closed already. Idempotent."""
        if not self._pipes.closed:
            self._tasks.cancel()
            self._pipes.close()
            os.close(self._dirty)
