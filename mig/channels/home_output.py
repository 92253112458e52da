"""The home agent's end of a pipe that the guest writes."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import time
from collections import deque
from collections.abc import Callable

from mig.channels.base import OUTPUT_WINDOW, HangupWatch, reopen
from mig.channels.flow_control import CreditWindow
from mig.channels.frames import Frame, FrameError, Kind, number
from mig.channels.home_end import HomePipe, placeholder_pipe
from mig.channels.offload import PipeLink
from mig.channels.output_dedup import OutputDedup
from mig.channels.records import RunSink

_MAX_SYNCS = 16
_PROGRESS_S = 0.5
"""Seconds between the CREDIT frames of 0 by which the keeper learns that its SYNC waits for a reader that is slow, not stalled."""


class HomeOutput(HomePipe):
    """A pipe that the guest writes: data flows from the cell to home's descriptor.

    ``on_differs(at, text)`` is called if the output repeated after a rewind differs from the original, ``at`` bytes after the mark.
    """

    _link: PipeLink | None
    is_shared = False
    """Whether the pipe has other writers."""

    def __init__(
        self, fd: int, on_closed: Callable[[], None], on_lost: Callable[[Exception], None], on_differs: Callable[[int, str], None]
    ) -> None:
        super().__init__(fd, on_closed, on_lost)
        self._next: list[socket.socket] = []
        self._over = True  # the current connection brings nothing more, as far as we know
        self._window = CreditWindow(OUTPUT_WINDOW, lambda n: self._send(Kind.CREDIT, number(n)), OUTPUT_WINDOW // 4)
        self._on_differs = on_differs
        self._dedup: OutputDedup | None = None
        self._ended = False  # the guest had closed it, which its reader has seen
        self._sink: RunSink | None = None
        self._too_late = 0  # bytes that have arrived after the reader had gone
        self._written, self._progress = 0, asyncio.Event()
        self._syncs: deque[tuple[int, bytes]] = deque()  # unanswered SYNC frames: what must be written first, and the serial
        self._reported_at = 0.0
        self._watch: HangupWatch | None = None
        try:
            own = reopen(fd, os.O_WRONLY)
        except OSError as e:
            if e.errno != errno.ENXIO:  # no reader any more
                raise
            self.closed = True
        else:
            self._sink = RunSink(own, self._on_written, self._broken)
            self._watch = HangupWatch(own, self._broken)

    @property
    def idle(self) -> bool:
        """Whether no output is buffered or remains to be repeated."""
        if self._link is not None and self._link.is_offloaded:
            return False
        return not self._left and (self._sink is None or not self._sink.pending)

    @property
    def has_overrun(self) -> bool:
        """Whether the reader has left more of the guest's output than the pipe holds, so that a write would have failed at home."""
        if (sink := self._sink) is None:
            return self._too_late > 0
        dropped = sink.dropped + self._too_late
        return dropped > 0 and dropped + (0 if self.is_shared else sink.left_in_pipe) > sink.capacity

    def share(self) -> None:
        """Prepare for other writers.

        Their order relies on our ACK frames, which must bypass the input barrier: an invalidation may be waiting for a held change.
        """
        self.is_shared = True
        if self._link is not None:
            self._link.hold_next()

    def attach(self, sock: socket.socket) -> None:
        """Connect to a new cell. Frames from ``sock`` are not read until the previous connection has sent STOP."""
        self._next.append(sock)
        self._switch()

    def detach(self) -> None:
        """Close the current connection and all queued ones."""
        super().detach()
        self._over = True
        for sock in self._next:
            sock.close()
        self._next.clear()

    async def synced(self) -> None:
        """Wait until the output that is buffered now has been written to home's pipe, or that has no reader left."""
        if (sink := self._sink) is not None:
            target = self._written + sink.pending
            while sink.open and self._written < target:
                self._progress.clear()
                await self._progress.wait()

    def _on_written(self, n: int) -> None:
        self._written += n
        self._progress.set()
        self._answer_syncs()
        if self._syncs and (now := time.monotonic()) - self._reported_at > _PROGRESS_S:
            self._reported_at = now
            self._send(Kind.CREDIT, number(0))
        self._grant_credit()

    def _answer_syncs(self) -> None:
        while self._syncs and (self._sink is None or not self._sink.open or self._syncs[0][0] <= self._written):
            self._send(Kind.ACK, self._syncs.popleft()[1])

    async def finished(self) -> None:
        """Wait until all output of the exited guest has been written to home's pipe."""
        if self._link is not None:
            await self._gone.wait()
        if self._sink is not None:
            await self._sink.flushed()

    def close(self) -> None:
        """Close the pipe and all connections; idempotent."""
        super().close()
        if self._watch is not None:
            self._watch.close()
        if self._sink is not None:
            self._sink.close()

    # -- marks -----------------------------------------------------------------------------------------------------------------

    def mark(self, number: int) -> None:
        """Set a checkpoint mark, and hash all output from now on so that repeats can be verified and dropped."""
        if self._dedup is None:
            self._dedup = OutputDedup(self._on_differs)
        self._dedup.mark(number)

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks below ``before``; -1 discards all."""
        if self._dedup is not None:
            self._dedup.forget(before)
            self._forget_all()

    def _forget_all(self) -> None:
        if self._dedup is not None and not self._dedup.needed:
            self._dedup = None

    def has(self, mark: int) -> bool:
        """Return whether the output can be rewound to this checkpoint mark."""
        return self._dedup is not None and self._dedup.has(mark)

    def rewind(self, to: int) -> None:
        """Detach from the lost cell, and prepare to drop the output that the guest repeats from checkpoint mark ``to``."""
        self.detach()
        if self._dedup is not None:
            self._dedup.rewind(to)
        if self.fd < 0:
            self.fd = placeholder_pipe("w")

    @property
    def _left(self) -> int:
        """Bytes that the guest has still to repeat."""
        return self._dedup.left if self._dedup is not None else 0

    def _end_of_output(self) -> None:
        """Handle the end of the guest's output: report a divergence if it has not repeated everything."""
        if self._left and self._dedup is not None:
            self._dedup.differs("it writes less")

    # -- the cell's connection -------------------------------------------------------------------------------------------------

    def _resume_output(self) -> None:
        """Grant more credit, or report a broken pipe, but only after the guest has repeated all output that was delivered."""
        if self.closed and not self._ended and not self._left:
            if self._link is not None:
                self._link.hold_next()
            self._send(Kind.BROKEN)
        else:
            self._grant_credit()

    def _grant_credit(self) -> None:
        link, sink, due = self._link, self._sink, self._window.due
        if link is not None and sink is not None and self._dedup is None and link.offload_sink(sink, due, in_runs=self.is_shared):
            return
        self._window.replenish(self._sink.pending if self._sink is not None else 0, self._left)

    def _switch(self) -> None:
        if not self._over or not self._next:
            return
        if self._link is not None:
            self._link.close()
        self._over = False
        self._gone.clear()
        self._link = PipeLink(self._next.pop(0), self._frame, self._lost, OUTPUT_WINDOW, self._window.open, self._grant_credit)
        self._syncs.clear()
        if self.is_shared:
            self.share()
        self._link.start()
        self._window.open()
        self._resume_output()

    def _lost(self, e: Exception) -> None:
        self._over = True
        super()._lost(e)
        self._switch()

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.DATA:
            self._over = False
            self._data(frame.payload)
        elif frame.kind is Kind.EOF:
            self._over = True
            self._gone.set()
            self._end_of_output()
            self._all_closed()
        elif frame.kind in (Kind.STOP, Kind.FIN):
            self._over = True
            if frame.kind is Kind.FIN:
                self._gone.set()
                self._end_of_output()
            self._send(Kind.ACK, frame.payload)
            self._switch()
        elif frame.kind is Kind.SYNC and len(self._syncs) < _MAX_SYNCS:
            self._syncs.append((self._written + (self._sink.pending if self._sink is not None else 0), frame.payload))
            self._answer_syncs()
        else:
            raise FrameError(f"{frame.kind.name} from the writer of a pipe")

    def _data(self, data: bytes) -> None:
        self._window.received(len(data))
        repeats = False
        if (dedup := self._dedup) is not None:
            repeats = dedup.left > 0
            data = dedup.write(data)
            if data and self._ended:
                dedup.differs("it writes more than before it closed this", dedup.at - len(data))
                self._ended, repeats = False, True  # and nobody is there to read it
        if data and self._sink is not None and not self.closed:
            self._sink.put(data)
        else:
            self._too_late += len(data)
        if repeats:
            self._resume_output()
            self._forget_all()

    def _all_closed(self) -> None:
        """Handle the close of the guest's last write descriptor: the reader at home sees EOF after the buffered data."""
        if self.closed:
            return
        self.closed = self._ended = True
        if self._watch is not None:
            self._watch.close()
        if self._sink is not None:
            self._sink.close_when_flushed()
        self._close_fd()
        self._on_closed()

    def _broken(self) -> None:
        """Handle the close of the last read descriptor at home."""
        while self._syncs:
            self._send(Kind.ACK, self._syncs.popleft()[1])
        if self.closed:
            return
        self.closed = True
        if self._watch is not None:
            self._watch.close()
        if self._sink is not None:
            self._sink.close()
        self._progress.set()
        self._resume_output()
