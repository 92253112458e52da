"""Deliver a guest's output before it tells another process to go on, if other processes write to the same pipe.

Parallel jobs take turns to print by a file lock, a lock directory or a flag file. Their output is buffered on its way home, and would be
overtaken by that of the next job. The relay (``mig/relay/output_order.c``) therefore holds such a change, and sends a ticket that is echoed
here when the output is in home's pipes. Jobs also take turns by a token, which waits at a barrier in its own channel,
or in the relay if it is a packet, a write to a file, or in an offloaded pipe.

A token may itself be in a shared pipe. So the data of those pipes is divided into *segments* in the order of the guest's writes, and each
segment waits for the earlier ones of the other pipes.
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
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from mig import timeouts
from mig.cell.resources.first_port import FirstPort
from mig.cell.split.killed_parts import KilledParts
from mig.channels.cell_pipe import CellOutput
from mig.channels.frames import Kind
from mig.channels.records import interleaved
from mig.kernel.ready import readable
from mig.kernel.tracepoints import Recorder
from mig.tasks import Tasks
from mig.trust import relay_control

STALLED_S = 30.0
"""Seconds for which a change waits for a pipe's reader that reads nothing, and may itself be waiting for that change."""
BRIEF_S = 5.0
"""The same for what is seldom a token, such as a message on standard error."""
_MAX_HELD = 8
"""The most segments of one pipe that wait. Each takes a round trip, which a guest that alternates between two pipes would outrun."""
_HEARTBEAT_S = 0.5
_NO_TICKET, _BRIEF = bytes(8), 1 << 63


class _Pipe:
    """The segments of one shared output. They are numbered from 1."""

    def __init__(self, output: CellOutput, limit_s: float, *, is_paged: bool) -> None:
        self.output, self.limit_s, self.is_paged = output, limit_s, is_paged
        self.last = self.delivered = 0
        self.is_unread = False
        """Whether a part of the last segment is still in the guest's pipe."""
        self.held: deque[asyncio.Future[None]] = deque()
        """The wait of each of the last segments, which are not sent yet."""
        self.wanted = 0
        self.delivery: asyncio.Future[None] | None = None
        self.arrived_at = math.inf
        """Since when the delivery waits only for the reader."""
        self.has_new_data = False
        """Whether the held segments have more than the end of file."""
        self.changed = asyncio.Event()

    @property
    def sent(self) -> int:
        """The last segment that is not held."""
        return self.last - len(self.held)

    def release(self, through: int) -> None:
        """Send the held segments up to this one."""
        while self.sent < through:
            if (wait := self.held.popleft()) is not asyncio.current_task():
                wait.cancel()
            self.output.release()
        self.has_new_data &= bool(self.held)
        self.notify()

    def notify(self) -> None:
        """Wake those who wait for :attr:`changed`."""
        self.changed.set()
        self.changed = asyncio.Event()


class OutputOrder:
    """The keeper's side, for one guest. ``must_hurry`` tells whether a move, checkpoint, freeze or stop waits for the guest.

    ``has_moved``: output from an earlier host may be buffered at home. ``is_root``: requests of root may be the guest's.
    """

    def __init__(self, must_hurry: Callable[[], bool], *, has_moved: bool, is_root: bool) -> None:
        self._must_hurry, self._has_moved = must_hurry, has_moved
        self.warnings: list[str] = []
        """The warnings that the user has yet to get."""
        self._has_warned = False
        self._pipes: dict[int, _Pipe] = {}  # by our descriptor
        self._latest: _Pipe | None = None  # the one whose last segment takes further writes
        self._tasks = Tasks()
        self._barriers: set[asyncio.Future[None]] = set()
        self._first_writes = select.epoll()  # edge-triggered: its ready list is in the order in which the pipes were written
        self._unread, self._dirty = select.epoll(), os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.killed_parts = KilledParts(self._unread)
        self.port_barrier: Callable[[], asyncio.Future[None] | None] = lambda: None
        """The part of :meth:`barrier` that applies to the shared outputs too."""
        self._relay, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with theirs:
            relay_control.order_output(theirs.fileno(), self._unread.fileno(), self._dirty, is_root=is_root)
        self._tasks.spawn(self._serve())

    def hold_for(self, first_port: FirstPort, calls: Sequence[Recorder]) -> None:
        """Make all output pass the barrier of ``first_port`` too; see :meth:`FirstPort.watch`."""
        first_port.watch(calls, self._unread)
        self.port_barrier = first_port.barrier

    def add(self, output: CellOutput, *, is_strict: bool, is_paged: bool) -> None:
        """Order everything after this output too, and this output after the others. Idempotent.

        ``is_strict``: see :meth:`barrier`. ``is_paged``: its reader is a pager, which waits only for the user, and so is never given up.
        """
        if output.fd in self._pipes:
            return
        pipe = self._pipes[output.fd] = _Pipe(output, STALLED_S if is_strict else BRIEF_S, is_paged=is_paged)
        if self._has_moved or output.has_sent:
            pipe.last = 1
            os.eventfd_write(self._dirty, 1)
        output.watch(partial(self._before_read, pipe), partial(self._before_send, pipe))
        if output.is_open:
            self._unread.register(output.fd, select.EPOLLIN)
            self._first_writes.register(output.fd, select.EPOLLIN | select.EPOLLET)

    def barrier(self, *, is_strict: bool = False) -> asyncio.Future[None] | None:
        """Return a future for when the guest's output so far is in the shared pipes at home and its ports are reachable; None if so.

        A stalled reader ends the wait with a warning, after :data:`STALLED_S` if ``is_strict``, and else after :data:`BRIEF_S`.
        """
        segments, routed = self._written(), self.port_barrier()
        if not segments and routed is None:
            return None
        if routed is not None and not self._unread.closed:
            os.eventfd_write(self._dirty, 1)  # the relay's poll has consumed the call's event
        barrier = self._tasks.spawn(self._pass(segments, STALLED_S if is_strict else BRIEF_S, routed=routed))
        self._barriers.add(barrier)
        barrier.add_done_callback(self._barriers.discard)
        return barrier

    def child_barrier(self, *, is_stop: bool) -> asyncio.Future[None] | None:
        """Like :meth:`barrier`, for the report of a child's stop or exit. No move waits for it.

        Children exit, and are stopped with their job, while ordinary readers stall. So giving up then causes no warning.
        """
        if not (segments := self._written()):
            return None
        return self._tasks.spawn(self._pass(segments, BRIEF_S, lambda: not is_stop or self._must_hurry()))

    def _written(self) -> dict[_Pipe, int]:
        if self._unread.closed or not self._pipes:
            return {}
        self._note_writes()
        return self._undelivered()

    async def idle(self) -> None:
        """Wait until nothing is held at a :meth:`barrier`, not even the last data of a connection that the guest has closed."""
        while self._barriers:
            await asyncio.wait(self._barriers)

    async def wait_for_killed_parts(self) -> None:
        """Wait until the parts whose reverse deputies have died have ended too. Give up with a warning."""
        try:
            async with asyncio.timeout(STALLED_S * timeouts.factor()):
                await self.killed_parts.wait()
        except TimeoutError:
            self.killed_parts.close()
            self.warnings.append("it has killed a part that did not end in time, and may have written files later; check its results")

    async def release(self) -> None:
        """Let the exited guest's last packets follow its output, and make the relay hold nothing from then on."""
        if (barrier := self.barrier()) is not None:
            await asyncio.wait([barrier])
        with contextlib.suppress(OSError):  # the relay has died
            self._relay.shutdown(socket.SHUT_RDWR)

    # -- segments --------------------------------------------------------------------------------------------------------------

    def _before_read(self, pipe: _Pipe) -> None:
        """Raises ``BlockingIOError`` for an empty pipe: a write that is read before it is noted would lose its place among the others."""
        if not readable(pipe.output.fd, seconds=0):
            raise BlockingIOError
        os.eventfd_write(self._dirty, 1)
        self._note_writes()
        if pipe.output.is_readable:  # its writer may not have signalled the event yet
            self._note_write(pipe)

    def _before_send(self, pipe: _Pipe, *, is_data: bool) -> None:
        self._note_writes()  # also drops the event of a write that the read has taken, which would keep its place in the list
        self._note_write(pipe)
        pipe.is_unread = pipe.output.is_readable
        pipe.has_new_data |= is_data and bool(pipe.held)

    def _note_writes(self) -> None:
        for fd, events in self._first_writes.poll(0, len(self._pipes)):
            if events & select.EPOLLIN:
                self._note_write(self._pipes[fd])

    def _note_write(self, pipe: _Pipe) -> None:
        """Put the unread data of ``pipe`` into a segment. The kernel does not tell where a write begins, so one segment takes it all."""
        if not pipe.is_unread and pipe is not self._latest:
            if len(pipe.held) >= _MAX_HELD:
                for each in self._pipes.values():
                    each.release(each.last)
            earlier = {other: n for other, n in self._undelivered().items() if other is not pipe}
            self._latest = pipe
            pipe.last += 1
            if earlier or pipe.held:
                pipe.output.hold()
                pipe.held.append(self._tasks.spawn(self._release_after(earlier, pipe, pipe.last)))
        pipe.is_unread = True

    def _undelivered(self) -> dict[_Pipe, int]:
        return {pipe: pipe.last for pipe in self._pipes.values() if pipe.last > pipe.delivered}

    async def _release_after(self, earlier: dict[_Pipe, int], pipe: _Pipe, segment: int) -> None:
        def is_moot() -> bool:  # many programs close standard output and error just before they exit
            return pipe.limit_s == BRIEF_S and not (pipe.has_new_data or pipe.is_unread) and pipe.output.is_ending

        await self._pass(earlier, pipe.limit_s, is_moot)
        pipe.release(segment)

    # -- delivery --------------------------------------------------------------------------------------------------------------

    async def _pass(
        self, segments: dict[_Pipe, int], limit_s: float, is_moot: Callable[[], bool] = bool, routed: asyncio.Future[None] | None = None
    ) -> None:
        """Wait until these segments are in home's pipes. Give up with a warning, unless the wait ``is_moot`` anyway.

        Then wait for ``routed``, a result of :attr:`port_barrier`.
        """
        for pipe, segment in segments.items():
            pipe.wanted = max(pipe.wanted, segment)
            if pipe.delivery is None:
                pipe.delivery = self._tasks.spawn(self._deliver(pipe))
        for pipe, segment in segments.items():
            while pipe.delivered < segment:
                now = time.monotonic()
                is_stalled = now - max(pipe.arrived_at, pipe.output.progress_at) > limit_s * timeouts.factor()
                is_hurried = now - pipe.arrived_at > _HEARTBEAT_S and self._must_hurry()
                if (is_stalled or is_hurried) and is_moot():
                    break
                if is_stalled and not pipe.is_paged:
                    self._warn(f"its reader has read nothing for {limit_s:g} s")
                    break
                if is_hurried:
                    self._warn("its reader was behind when it was moved, checkpointed or stopped")
                    break
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_HEARTBEAT_S):
                        await pipe.changed.wait()
        if routed is not None:
            await asyncio.wait([routed])

    async def _deliver(self, pipe: _Pipe) -> None:
        while pipe.delivered < pipe.wanted:
            if pipe.sent == pipe.delivered:
                await pipe.changed.wait()
                continue
            begun = self._count_segments()
            async with pipe.output.emptied():
                segment = pipe.sent
                if segment == pipe.last:
                    if pipe.is_unread and self._count_segments() > begun:
                        continue  # the guest has refilled the pipe and turned to another, whose segment waits for that data too
                    self._end_segment(pipe)
                written = self._tasks.spawn(pipe.output.confirm(Kind.SYNC))
                await pipe.output.confirm(Kind.STOP)
            pipe.arrived_at = time.monotonic()
            await written
            pipe.arrived_at, pipe.delivered = math.inf, segment
            pipe.notify()
        pipe.delivery = None

    def _count_segments(self) -> int:
        return sum(pipe.last for pipe in self._pipes.values())

    def _end_segment(self, pipe: _Pipe) -> None:
        """Begin the next segment only for a write whose event is consumed. Any other has its place in the ready list."""
        is_noted, pipe.is_unread = pipe.is_unread, False
        if self._latest is pipe:
            self._latest = None
        if is_noted and pipe.output.is_readable:
            self._note_write(pipe)

    # -- the relay -------------------------------------------------------------------------------------------------------------

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        with self._relay, contextlib.suppress(ConnectionError):  # the relay has died, and the mount with it
            while ticket := await loop.sock_recv(self._relay, len(_NO_TICKET)):
                if ticket == _NO_TICKET:
                    self._warn("its host did not send it in time")
                    continue
                output = self.barrier(is_strict=not int.from_bytes(ticket, sys.byteorder) & _BRIEF)
                parts = self._tasks.spawn(self.wait_for_killed_parts()) if self.killed_parts.exist else None
                waits = {wait for wait in (output, parts) if wait is not None}
                while waits and (waits := (await asyncio.wait(waits, timeout=_HEARTBEAT_S))[1]):
                    await loop.sock_sendall(self._relay, _NO_TICKET)
                if not self._undelivered() and self.port_barrier() is None:
                    with contextlib.suppress(BlockingIOError):
                        os.eventfd_read(self._dirty)
                await loop.sock_sendall(self._relay, ticket)

    def _warn(self, why: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self.warnings.append(interleaved(why))

    def close(self) -> None:
        """Release all changes. The outputs must be closed already. Idempotent."""
        if not self._unread.closed:
            self._tasks.cancel()
            self.killed_parts.close()
            self._first_writes.close()
            self._unread.close()
            os.close(self._dirty)
