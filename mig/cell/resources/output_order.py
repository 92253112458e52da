"""Deliver a guest's output before it tells another process to go on, if other processes write to the same pipe.

Parallel jobs take turns to print by a file lock, a lock directory or a flag file. Their output is buffered on its way home, and would be
overtaken by that of the next job. The relay (``mig/relay/output_order.c``) therefore holds such a change, and sends a ticket that is echoed
here when the output is in home's pipes. Jobs also take turns by a token, which waits at a barrier in its own channel,
or in the relay if it is a packet or a write to a file.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial

from mig import timeouts
from mig.channels.cell_pipe import CellOutput
from mig.tasks import Tasks, all_of
from mig.trust import links

STALLED_S = 30.0
"""Seconds for which a change waits for a pipe's reader, which may itself be waiting for that change."""
BRIEF_S = 5.0
"""The same for what is seldom a token, such as a message on standard error. It gives no warning, which any idle pager would cause."""
_HEARTBEAT_S = 0.5
_NO_TICKET, _BRIEF = bytes(8), 1 << 63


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
        self.standard: list[CellOutput] = []
        """Standard output and error, if they are among the outputs. What is seldom a token waits only for these."""
        self._tasks = Tasks()
        self._barriers: set[asyncio.Future[None]] = set()
        self._deliveries: dict[CellOutput, asyncio.Future[None]] = {}
        self._arrived_at: dict[CellOutput, float] = {}  # since when its delivery waits only for the reader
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

    def barrier(self, outputs: Sequence[CellOutput], *, is_strict: bool) -> asyncio.Future[None] | None:
        """Return a future for when the guest's output so far is in these pipes at home, or None if it is there.

        A stalled reader ends the wait after :data:`STALLED_S` with a warning if ``is_strict``, and else after :data:`BRIEF_S` without one.
        """
        if self._pipes.closed or not any(output.is_dirty for output in outputs):
            return None
        barrier = self._tasks.spawn(self._deliver(outputs, is_strict=is_strict))
        self._barriers.add(barrier)
        barrier.add_done_callback(self._barriers.discard)
        return barrier

    async def idle(self) -> None:
        """Wait until nothing is held at a :meth:`barrier`, not even the last data of a connection that the guest has closed."""
        while self._barriers:
            await asyncio.wait(self._barriers)

    async def release(self) -> None:
        """Let the exited guest's last packets follow its output, and make the relay hold nothing from then on."""
        if (barrier := self.barrier(self.standard, is_strict=False)) is not None:
            await asyncio.wait([barrier])
        with contextlib.suppress(OSError):  # the relay has died
            self._relay.shutdown(socket.SHUT_RDWR)

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        with self._relay, contextlib.suppress(ConnectionError):  # the relay has died, and the mount with it
            while ticket := await loop.sock_recv(self._relay, len(_NO_TICKET)):
                if ticket == _NO_TICKET:
                    self._warn("its host did not send it in time")
                    continue
                is_strict = not int.from_bytes(ticket, sys.byteorder) & _BRIEF
                for output in self._outputs:
                    self._start_flush(output)  # also those that are not awaited, or every packet would need a ticket
                if (barrier := self.barrier(self._outputs if is_strict else self.standard, is_strict=is_strict)) is not None:
                    while (await asyncio.wait([barrier], timeout=_HEARTBEAT_S))[1]:
                        await loop.sock_sendall(self._relay, _NO_TICKET)
                if not any(output.is_dirty for output in self._outputs):
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(self._dirty)
                await loop.sock_sendall(self._relay, ticket)

    async def _deliver(self, outputs: Sequence[CellOutput], *, is_strict: bool) -> None:
        limit_s = STALLED_S if is_strict else BRIEF_S

        async def deliver(output: CellOutput) -> None:
            why = await self._wait(output, limit_s)  # for an earlier delivery, which may lack the latest output
            if not why and output.is_dirty:
                self._start_flush(output)
                why = await self._wait(output, limit_s)
            if why and is_strict:
                self._warn(why)

        await all_of(*map(deliver, outputs))

    def _start_flush(self, output: CellOutput) -> None:
        if output.is_dirty and output not in self._deliveries:
            self._deliveries[output] = self._tasks.spawn(self._flush(output))

    async def _flush(self, output: CellOutput) -> None:
        try:
            with contextlib.suppress(ConnectionError):  # the guest's exit reports a lost channel
                written = await output.flush()
                self._arrived_at[output] = time.monotonic()
                await written
        finally:
            del self._deliveries[output]
            self._arrived_at.pop(output, None)

    async def _wait(self, output: CellOutput, limit_s: float) -> str:
        """Wait for the delivery of ``output`` that is under way, if any. Return "", or the reason for giving up."""
        delivery = self._deliveries.get(output)
        while delivery is not None and not delivery.done():
            stalled_s = time.monotonic() - self._arrived_at.get(output, math.inf)
            if stalled_s > _HEARTBEAT_S and self._is_freezing():
                return "its reader was stalled during a move or checkpoint"
            if stalled_s > limit_s * timeouts.factor():
                return f"its reader was more than {limit_s:g} s behind"
            await asyncio.wait([delivery], timeout=_HEARTBEAT_S)
        return ""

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
