"""The framed connection of a channel. Like the descriptors of :mod:`mig.channels.base`, it runs in callbacks of the asyncio loop."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections import deque
from collections.abc import Callable
from functools import partial

from mig.channels.byte_queue import ByteQueue
from mig.channels.frames import MAX_PAYLOAD, Decoder, Frame, FrameError, Kind, header, number

BATCH, BATCH_DELAY = 128 << 10, 0.001
"""Bulk data is sent in batches of this many bytes, or after this many seconds. A batch must fit into the three quarters of a window that
the receiver grants without delay.
"""
Barrier = Callable[[], "asyncio.Future[None] | None"]
"""A function that returns what the data that was just read from the guest must wait for, if anything."""
_NEWS = frozenset({Kind.DATA, Kind.PART, Kind.EOF, Kind.BROKEN})
_REPLIES = frozenset({Kind.ACK, Kind.CREDIT})


class Link:
    """A connected socket that carries frames in order. Unsent frames are buffered, so callers must stay within the peer's credit.

    ``on_frame`` receives every frame except ACK. ``on_lost`` is called once if the peer disconnects or violates the protocol, but not
    after :meth:`close`, nor after the peer has acknowledged FIN: it then has everything, and may close first.
    """

    def __init__(self, sock: socket.socket, on_frame: Callable[[Frame], None], on_lost: Callable[[Exception], None]) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._fd = sock.fileno()
        self._on_frame, self._on_lost = on_frame, on_lost
        self._decoder = Decoder()
        self._out = ByteQueue()
        self._blocked = False  # waiting for the socket to become writable
        self._batch = ByteQueue()
        self._batch_timer: asyncio.TimerHandle | None = None
        self._burst, self._burst_at = 0, 0.0  # bytes streamed without a pause of BATCH_DELAY, and when the last of them came
        self.barrier: Barrier | None = None
        """What data and the end of the stream must pass. Later frames stay behind them, except ACK and CREDIT."""
        self._held = ByteQueue()
        self._segments: deque[list[tuple[Kind, bytes]]] = deque()  # see hold()
        self._serial = 0
        self._waiting: dict[int, asyncio.Future[None]] = {}
        self._loop = asyncio.get_running_loop()
        self._is_started = False
        self._fin: asyncio.Future[None] | None = None
        self.open = True

    def start(self) -> None:
        """Start receiving frames; until then they wait in the socket."""
        if self.open:
            self._is_started = True
            self._loop.add_reader(self._fd, self._readable)

    def send(self, kind: Kind, payload: bytes = b"") -> None:
        """Queue one frame; nothing happens on a link that is lost or closed."""
        if self.open:
            self._frame_batch()
            self._queue(kind, payload)
            self._send_queued()

    def send_each(self, payloads: list[bytes]) -> None:
        """Queue a DATA frame for each payload, and send them together."""
        if self.open:
            self._frame_batch()
            for payload in payloads:
                self._queue(Kind.DATA, payload)
            self._send_queued()

    def stream(self, data: bytes) -> None:
        """Send bytes of a stream as DATA frames, whose boundaries carry no meaning.

        Each send wakes three more processes, so once a burst exceeds :data:`BATCH`, its data is batched. Any other frame flushes the batch.
        """
        if not self.open:
            return
        now = self._loop.time()
        if now - self._burst_at > BATCH_DELAY and not self._batch.size:
            self._burst = 0
        self._burst, self._burst_at = self._burst + len(data), now
        self._batch.append(data)
        if self._burst <= BATCH or self._batch.size >= BATCH:
            self._send_batch()
        elif self._batch_timer is None:
            self._batch_timer = self._loop.call_later(BATCH_DELAY, self._on_batch_timer)

    def is_batching(self) -> bool:
        """Return whether :meth:`stream` holds back data."""
        return self._batch.size > 0

    def hold(self) -> None:
        """Begin a segment: keep the frames from now on, except ACK and CREDIT, until the matching :meth:`release`."""
        self._frame_batch()
        self._segments.append([])

    def release(self) -> None:
        """Send the oldest segment."""
        for kind, payload in self._segments.popleft():
            self._pass_barrier(kind, payload)
        if self.open:
            self._send_queued()

    def acknowledge_in_order(self, serial: bytes) -> None:
        """Send an ACK that does not overtake the data at the barrier."""
        if self._held.size:
            self._held.append(header(Kind.ACK, len(serial)) + serial)
        else:
            self.send(Kind.ACK, serial)

    async def request(self, kind: Kind, *, overtakes: bool = False) -> None:
        """Send STOP, FIN or SYNC and wait for the peer's ACK; raises ``ConnectionError`` when the link is or gets lost.

        With ``overtakes`` the frame goes ahead of the segments that :meth:`hold` keeps.
        """
        if not self.open:
            raise ConnectionResetError(errno.ECONNRESET, "the channel's connection is gone")
        self._serial += 1
        serial, done = self._serial, self._loop.create_future()
        self._waiting[serial] = done
        if kind is Kind.FIN:
            self._fin = done
        try:
            self._frame_batch()
            (self._pass_barrier if overtakes else self._queue)(kind, number(serial))
            self._send_queued()
            await done
        finally:
            del self._waiting[serial]

    def close(self) -> None:
        """Close the connection; idempotent.  Frames that the kernel has not taken yet are dropped: wait for an ACK where it matters."""
        if not self.open:
            return
        self.open = False
        if self._batch_timer is not None:
            self._batch_timer.cancel()
        self._loop.remove_reader(self._fd)
        self._loop.remove_writer(self._fd)
        self._sock.close()
        for f in self._waiting.values():
            if not f.done():
                f.set_exception(ConnectionAbortedError(errno.ECONNABORTED, "the channel was closed"))

    def _lose(self, e: Exception) -> None:
        if self.open:
            is_finished = self._fin is not None and self._fin.done() and not self._fin.cancelled()
            self.close()
            if not is_finished:
                self._on_lost(e)

    def _queue(self, kind: Kind, payload: bytes) -> None:
        if self._segments and kind not in _REPLIES:
            self._segments[-1].append((kind, payload))
        else:
            self._pass_barrier(kind, payload)

    def _pass_barrier(self, kind: Kind, payload: bytes) -> None:
        is_held = bool(self._held.size) and kind not in _REPLIES
        wait = self.barrier() if self.barrier is not None and not is_held and kind in _NEWS else None
        queue = self._held if is_held or wait is not None else self._out
        queue.append(header(kind, len(payload)))
        queue.append(payload)
        if wait is not None:
            wait.add_done_callback(partial(self._release, self._held.size))

    def _release(self, size: int, _: object) -> None:
        """Send the first ``size`` held bytes. The frames that have come since must pass the barrier anew."""
        if self.open:
            self._out.append(self._held.take(size))
            if self._held.size and self.barrier is not None and (wait := self.barrier()) is not None:
                wait.add_done_callback(partial(self._release, self._held.size))
            else:
                self._out.append(self._held.take(self._held.size))
            self._send_queued()

    def _frame_batch(self) -> None:
        while self._batch.size:
            self._queue(Kind.DATA, self._batch.take(MAX_PAYLOAD))

    def _send_batch(self) -> None:
        self._frame_batch()
        self._send_queued()

    def _on_batch_timer(self) -> None:
        self._batch_timer = None
        self._send_batch()

    def _send_queued(self) -> None:
        if not self._blocked:
            self._flush()

    def _flush(self) -> None:
        try:
            while self._out.size:
                n = self._sock.sendmsg(self._out.vector())
                self._out.drop(n)
        except BlockingIOError:
            if not self._blocked:
                self._blocked = True
                self._loop.add_writer(self._fd, self._flush)
            return
        except OSError as e:
            self._out.clear()
            if not (self._is_started and isinstance(e, ConnectionError)):  # else the reader finds the end, after the peer's last frames
                # Deferred, because the caller of send() may be in the middle of changing its own state.
                self._loop.call_soon(self._lose, e)
        if self._blocked:
            self._blocked = False
            self._loop.remove_writer(self._fd)

    def _readable(self) -> None:
        try:
            n = self._sock.recv_into(self._decoder.space())
            if not n:
                raise ConnectionResetError(errno.ECONNRESET, "the channel's peer has closed the connection")
            frames = self._decoder.received(n)
        except (BlockingIOError, InterruptedError):
            return
        except OSError as e:
            self._lose(e)
            return
        for frame in frames:
            if not self.open:  # closed by the handler of the frame before
                return
            try:
                self._handle(frame)
            except FrameError as e:
                self._lose(e)

    def _handle(self, frame: Frame) -> None:
        if frame.kind is not Kind.ACK:
            self._on_frame(frame)
            return
        f = self._waiting.get(frame.number)
        if f is not None and not f.done():
            f.set_result(None)
