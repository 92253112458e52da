"""The building blocks of all channels: a descriptor that is read, and a descriptor that is written.

Everything runs in callbacks of the asyncio loop, not in tasks, so nothing can be cancelled between reading a byte and forwarding it.
Descriptors must be non-blocking and must have their own open file description (see :func:`reopen`): setting O_NONBLOCK on a description
that the shell shares would affect the shell.
"""

from __future__ import annotations

import asyncio
import errno
import os
import select
import time
from collections.abc import Callable

from mig.channels.byte_queue import ByteQueue
from mig.channels.frames import MAX_PAYLOAD

WINDOW = 256 << 10
"""The flow control window of a guest's input pipe or socket: bytes that may be in flight or buffered at the receiver. A larger window helps
a fast writer on a high-latency link, but costs memory, and buffered input is lost to other readers if the guest exits without reading it.
"""
OUTPUT_WINDOW = 1 << 20
"""The flow control window of a pipe that the guest writes."""
_READS = 8  # per wakeup, so that one fast writer does not starve the loop
_REFILL_S = 20e-6
"""A pause in which a fast writer fills its pipe; in epoll, each of its writes would wake us. The loop's timers are too coarse for this."""


def reopen(fd: int, flags: int) -> int:
    """Open a new, non-blocking open file description of the pipe or terminal behind ``fd``.

    Raises ``OSError``: ``ENXIO`` for the write end of a pipe without readers, ``EIO`` for a terminal that was hung up.
    """
    return os.open(f"/proc/self/fd/{fd}", flags | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)


class Source:
    """A descriptor that is read only as far as the receiver has granted credit. The source owns ``fd``.

    ``is_batching()`` returns whether the data that was read last is held back anyway, so that the next read need not hurry.
    """

    def __init__(
        self, fd: int, on_data: Callable[[bytes], None], on_end: Callable[[], None], is_batching: Callable[[], bool] = lambda: False
    ) -> None:
        self.fd = fd
        self._on_data, self._on_end, self._is_batching = on_data, on_end, is_batching
        self._credit = 0
        self._paused = False
        self._loop = asyncio.get_running_loop()
        self._watching = False
        self.open = True

    @property
    def credit(self) -> int:
        """Bytes that may still be read; negative after :meth:`take_all`."""
        return self._credit

    @property
    def is_paused(self) -> bool:
        """Whether :meth:`pause` is in effect."""
        return self._paused

    def allow(self, n: int) -> None:
        """Add ``n`` bytes of credit."""
        self._credit += n
        self._watch()

    def set_credit(self, n: int) -> None:
        """Reset the credit to ``n`` bytes."""
        self._credit = n
        self._watch()

    def pause(self) -> None:
        """Read nothing until :meth:`resume`."""
        self._paused = True
        self._watch()

    def resume(self) -> None:
        """Resume reading."""
        self._paused = False
        self._watch()

    def take_all(self, limit: int) -> None:
        """Read all available data regardless of credit, up to ``limit`` bytes, because writers that still run might never stop."""
        while self.open and limit > 0:
            n = self._read(min(limit, MAX_PAYLOAD))
            if not n:
                return
            limit -= n

    def close(self) -> None:
        """Close the descriptor; idempotent."""
        if self.open:
            self.open = False
            self._watch()
            os.close(self.fd)

    def _watch(self) -> None:
        want = self.open and not self._paused and self._credit > 0
        if want and not self._watching:
            self._loop.add_reader(self.fd, self._readable)
        elif self._watching and not want:
            self._loop.remove_reader(self.fd)
        self._watching = want

    def _readable(self) -> None:
        for _ in range(_READS):
            if not self._watching or (n := self._read(min(self._credit, MAX_PAYLOAD))) < select.PIPE_BUF:
                return
            if self._is_batching() and n < MAX_PAYLOAD // 2:
                time.sleep(_REFILL_S)

    def read_some(self, n: int) -> bytes:
        """Do one non-blocking read; raise ``BlockingIOError`` if no data is available."""
        return os.read(self.fd, n)

    def _read(self, n: int) -> int:
        try:
            data = self.read_some(n)
        except (BlockingIOError, InterruptedError):
            return 0
        if not data:
            self.close()
            self._on_end()
            return 0
        self._credit -= len(data)  # below zero after take_all(): the receiver's next credit pays for it
        self._watch()
        self._on_data(data)
        return len(data)


class DemandedSource:
    """A descriptor that other processes read too, so it is read only when, and as far as, the receiver asks. The source owns ``fd``.

    ``ask()`` is called when data is available; the receiver eventually answers with :meth:`grant`, which allows one read. ``on_end()``
    is called when a read returns nothing, and closes the source if that is final.
    """

    def __init__(self, fd: int, ask: Callable[[], None], on_data: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        self.fd = fd
        self._ask, self._on_data, self._on_end = ask, on_data, on_end
        self._asked = False
        self._paused = True
        self._watching = False
        self._loop = asyncio.get_running_loop()
        self.open = True

    def pause(self) -> None:
        """Stop reading and offering data until :meth:`resume`. A grant in flight is ignored."""
        self._paused, self._asked = True, False
        self._watch()

    def resume(self) -> None:
        """Offer data again as soon as some is available, because a new receiver would not know of an earlier offer."""
        self._paused, self._asked = False, False
        self._watch()

    @property
    def asked(self) -> bool:
        """Whether an offer of data awaits its grant."""
        return self._asked

    def ask_again(self) -> None:
        """Cancel the pending offer, and make a new one as soon as data is available."""
        self._asked = False
        if self.open:
            self._watch()

    def grant(self, n: int) -> None:
        """Answer the pending offer with one read of up to ``n`` bytes, for which the guest waits."""
        if not self._asked or not self.open:
            return
        self._asked = False
        try:
            data = os.read(self.fd, min(n, MAX_PAYLOAD))
        except (BlockingIOError, InterruptedError):
            pass  # another reader was faster
        except OSError as e:
            if e.errno != errno.EIO:
                raise
            self._on_end()  # a terminal that was hung up
        else:
            if data:
                self._on_data(data)
            else:
                self._on_end()
        self._watch()

    def close(self) -> None:
        """Close the descriptor; idempotent."""
        if self.open:
            self.open = False
            self._watch()
            os.close(self.fd)

    def _watch(self) -> None:
        want = self.open and not self._paused and not self._asked
        if want and not self._watching:
            self._loop.add_reader(self.fd, self._readable)
        elif self._watching and not want:
            self._loop.remove_reader(self.fd)
        self._watching = want

    def _readable(self) -> None:
        self._asked = True
        self._watch()
        self._ask()


class Sink:
    """A buffered descriptor that is written in order, as fast as its reader allows. The sink owns ``fd``.

    ``on_written(n)`` is called when ``n`` more bytes have left the buffer, even if they were dropped because the reader is gone.
    ``on_broken()`` is called once when the reader is gone (``EPIPE``, or ``EIO`` for a terminal); the sink is closed by then.
    """

    def __init__(self, fd: int, on_written: Callable[[int], None], on_broken: Callable[[], None]) -> None:
        self.fd = fd
        self._on_written, self._on_broken = on_written, on_broken
        self._buffer = ByteQueue()
        self._blocked = False  # waiting for the descriptor to become writable
        self._loop = asyncio.get_running_loop()
        self._flushed: list[asyncio.Future[None]] = []
        self._then_close = False
        self.open = True

    @property
    def pending(self) -> int:
        """The number of buffered bytes."""
        return self._buffer.size

    def put(self, data: bytes) -> None:
        """Write ``data`` now, or buffer it until the descriptor is writable."""
        if not self.open:
            self._loop.call_soon(self._on_written, len(data))  # nobody will ever read it: as good as written
            return
        idle = not self._buffer.size
        self._buffer.append(data)
        if idle:
            self._write()

    def close_when_flushed(self) -> None:
        """Close the descriptor once the buffer is written, so that the reader sees EOF."""
        self._then_close = True
        if not self._buffer.size:
            self.close()

    async def flushed(self) -> None:
        """Wait until the buffer is empty or the reader is gone."""
        if self._buffer.size and self.open:
            f = self._loop.create_future()
            self._flushed.append(f)
            await f

    def take(self) -> bytes:
        """Remove and return the buffered bytes."""
        self._set_blocked(False)
        return self._buffer.take(self._buffer.size)

    def close(self) -> None:
        """Close the descriptor and drop the buffer; idempotent."""
        if self.open:
            self.open = False
            self._set_blocked(False)
            os.close(self.fd)
        n = self._buffer.size
        self._buffer.clear()
        if n:
            self._loop.call_soon(self._on_written, n)
        self._wake()

    def _set_blocked(self, blocked: bool) -> None:
        if blocked and not self._blocked:
            self._loop.add_writer(self.fd, self._write)
        elif self._blocked and not blocked:
            self._loop.remove_writer(self.fd)
        self._blocked = blocked

    def _wake(self) -> None:
        for f in self._flushed:
            if not f.done():
                f.set_result(None)
        self._flushed.clear()

    def next_size(self) -> int:
        """Return the most bytes for the next write."""
        return MAX_PAYLOAD

    def write_some(self, data: bytes) -> int:
        """Do one non-blocking write; return how many bytes of ``data`` it consumed."""
        return os.write(self.fd, data)

    def _write(self) -> None:
        written = 0
        try:
            while self._buffer.size:
                n = self.write_some(self._buffer.peek(self.next_size()))
                self._buffer.drop(n)
                written += n
        except (BlockingIOError, InterruptedError):
            self._set_blocked(True)
        except OSError as e:
            if e.errno not in (errno.EPIPE, errno.EIO):
                raise
            self.close()
            self._on_broken()
        if not self._buffer.size and self.open:
            self._set_blocked(False)
            self._wake()
            if self._then_close:
                self.close()
        if written:
            self._on_written(written)


class HangupWatch:
    """A watch that calls back once when the peer of a pipe's write end or of a socket closes, even if nothing is written.

    epoll always reports EPOLLERR and EPOLLHUP. asyncio can watch only for reading or writing, so the descriptor is registered in an
    epoll instance of its own, which becomes readable.
    """

    def __init__(self, fd: int, on_hangup: Callable[[], None]) -> None:
        self._epoll = select.epoll()
        self._epoll.register(fd, 0)
        self._on_hangup = on_hangup
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._epoll.fileno(), self._ready)

    def _ready(self) -> None:
        if self._epoll.poll(0):
            self.close()
            self._on_hangup()

    def close(self) -> None:
        """Stop watching; idempotent.  To be called before the descriptor is closed."""
        if not self._epoll.closed:
            self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()
