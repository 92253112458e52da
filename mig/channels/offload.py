"""Offload of a busy pipe to the relay (``mig/relay/offload.c``), which then copies between the pipe and the network by itself.

The relay handles only DATA and CREDIT. For any other frame, in either direction, it first hands back the pipe, the credit and the
undelivered data. So the ends of a pipe see every event in the same state as without an offload, and the peer cannot tell the difference.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import struct
from collections.abc import Callable

from mig.channels.base import Sink, Source
from mig.channels.frames import Frame, Kind
from mig.channels.link import Link
from mig.trust import relay_control

log = logging.getLogger(__name__)

BUSY = 4
"""A pipe is offloaded after this many reads or DATA frames in a row. An offload costs about as much as copying that many."""
_TERMS = struct.Struct("=qIHBB")
"""The sender's credit, the window, whether this end sends, whether the data is in runs, and whether it must pass the barrier."""
_REPORT = struct.Struct("=qq")
"""The sender's credit, and whether the relay has refused because data for us was under way."""


class PipeLink(Link):
    """The link of a pipe, which can be offloaded. ``window`` is the pipe's flow control window in bytes.

    ``on_return(credit)`` is called when an offload has ended, with the sender's credit. ``on_received()`` is called after each batch of
    frames. Sending a frame recalls the pipe, and the frame follows the relay's last data. For ``in_runs``, see
    :mod:`mig.channels.records`.
    """

    def __init__(
        self,
        sock: socket.socket,
        on_frame: Callable[[Frame], None],
        on_lost: Callable[[Exception], None],
        window: int,
        on_return: Callable[[int], None],
        on_received: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(sock, on_frame, on_lost)
        self._window, self._on_return, self._on_received = window, on_return, on_received
        self.is_ordered = False
        """Whether the relay applies its output barrier during an offload."""
        self._pieces = 0
        self._has_relay = bool(relay_control.pid())
        self._is_receiving = False
        self._report: socket.socket | None = None
        self._returned = asyncio.Event()

    @property
    def is_offloaded(self) -> bool:
        """Whether the relay has the pipe, or has been asked to take it."""
        return self._report is not None

    def offload_source(self, source: Source, *, in_runs: bool = False) -> None:
        """Count a read of ``source``, and offload the pipe if it is busy. The source has no credit until ``on_return``."""
        self._pieces += 1
        if self._is_busy() and not source.is_paused:
            self._send_batch()
            if self._offload(source.fd, source.credit, sends=True, in_runs=in_runs):
                source.set_credit(0)

    def offload_sink(self, sink: Sink, credit: int, *, in_runs: bool = False) -> bool:
        """Offload the pipe if it is busy and nothing is buffered; return whether the caller must grant no more than ``credit`` for now.

        Under a fast sender, only withheld credit empties the buffers. Call this again after each write and from ``on_received``.
        """
        if self._is_busy() and sink.open and not sink.pending:
            self._offload(sink.fd, credit, sends=False, in_runs=in_runs)
        return self.is_offloaded or (self._is_busy() and sink.open)

    def hold_next(self) -> None:
        """Make the next frame pass the input barrier. From the first call on, all others are exempt."""
        if self.open:
            relay_control.hold_next(self._sock)

    async def reclaim(self) -> None:
        """Recall the pipe, and wait until the relay has stopped using it or the link is closed."""
        while self.is_offloaded:
            self._recall()
            await self._returned.wait()

    def close(self) -> None:
        """Close the connection, and make the relay drop the pipe and the data that it holds; idempotent."""
        self._end_offload()
        super().close()

    def _is_busy(self) -> bool:
        return self._pieces >= BUSY and self._has_relay and self.open and not self._blocked and not self.is_offloaded

    def _offload(self, pipe: int, credit: int, *, sends: bool, in_runs: bool) -> bool:
        if self._is_receiving or self._decoder.has_partial_frame or self._blocked or self._held.size or self._segments:
            return False
        try:
            report, theirs = socket.socketpair()
            with theirs, contextlib.ExitStack() as on_error:
                on_error.enter_context(report)
                terms = _TERMS.pack(credit, self._window, sends, in_runs, self.is_ordered)
                relay_control.offload(self._sock, terms, theirs.fileno(), pipe)
                on_error.pop_all()
        except OSError as e:
            log.info("a pipe cannot be offloaded to the relay: %s", e)
            self._has_relay = False
            return False
        self._report = report
        self._returned.clear()
        self._loop.remove_reader(self._fd)
        self._loop.add_reader(report, self._take_back, report, credit)
        return True

    def _recall(self) -> None:
        if self._report is not None:
            self._report.shutdown(socket.SHUT_WR)

    def _take_back(self, report: socket.socket, credit: int) -> None:
        if data := report.recv(_REPORT.size):
            credit, is_refused = _REPORT.unpack(data)
            self._pieces = self._pieces if is_refused else 0
        else:  # the relay has died, lacks resources, or does not carry this connection
            self._has_relay = is_refused = False
        self._end_offload()
        self.start()
        self._send_queued()
        self._on_return(credit)
        if not is_refused:  # otherwise a frame follows
            self._on_received()

    def _end_offload(self) -> None:
        if self._report is not None:
            self._loop.remove_reader(self._report)
            self._report.close()
            self._report = None
            self._returned.set()

    def _send_queued(self) -> None:
        if self.is_offloaded:
            self._recall()
        else:
            super()._send_queued()

    def _readable(self) -> None:
        self._is_receiving = True
        try:
            super()._readable()
        finally:
            self._is_receiving = False
        if self.open:
            self._on_received()

    def _handle(self, frame: Frame) -> None:
        if frame.kind is Kind.DATA:
            self._pieces += 1
        elif frame.kind is not Kind.CREDIT:
            self._pieces = 0  # after STOP the pipe must stay with us, for a checkpoint mark or a move
        super()._handle(frame)
