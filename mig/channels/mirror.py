"""Input pipes of a guest that shares semaphores with processes at home, and takes turns with them at reading.

The cell's pipe *mirrors* the head of home's pipe, which keeps the data until the guest has read it. Both are reconciled at each access
to a semaphore, so a guest that acquires a lock finds what is in home's pipe, and the next owner of the lock does not find what the guest
has read. The data travels in the messages of :mod:`mig.semaphores`; the channel's own connection only reports that the pipe was closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
import socket
from collections.abc import Callable
from typing import NamedTuple

from mig.channels.base import HangupWatch, reopen
from mig.channels.cell_pipe import CellPipe
from mig.channels.frames import Frame, FrameError, Kind
from mig.channels.home_end import HomePipe, nothing
from mig.channels.link import Link
from mig.channels.preview import empty_pipe
from mig.channels.tty_modes import unread
from mig.kernel import libc
from mig.kernel.fullio import write_all
from mig.tasks import until_beat

IDLE_WINDOW, WINDOW = 4 << 10, 64 << 10
"""The most bytes in a mirror: of a pipe that the guest is not reading at the moment, and of one that it is reading."""
POLL = 0.1
"""Seconds between home's checks for changes that wake nobody, such as another process's reads."""


class CellMirror(CellPipe):
    """The keeper's end of a mirrored pipe; ``fd`` is its write end. See :class:`CellPipe`."""

    CONFLICT = (
        "it and a process at home have read the same data from a pipe that they share without a lock, so its results may be wrong;"
        " run it at home (mosrun -h)"
    )

    def __init__(self, fd: int, sock: socket.socket, ends: Callable[[], bool], on_lost: Callable[[Exception], None]) -> None:
        super().__init__(Link(sock, self._frame, on_lost), ends)
        os.set_blocking(fd, False)
        fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, 4 * WINDOW)  # its pages may be partly filled
        self._fd = fd
        self._filled = 0  # bytes that the guest had not read at the last report
        self._watch: HangupWatch | None = None
        self._has_reader, self._is_final = True, False

    def start(self) -> None:
        """Start watching for the guest's closing of the pipe."""
        super().start()
        self._watch = HangupWatch(self._fd, self._on_hangup)

    @property
    def is_open(self) -> bool:
        """Whether data may still pass."""
        return self._fd >= 0

    @property
    def is_filled(self) -> bool:
        """Whether the guest has data to read, which nothing but polling detects."""
        return self._filled > 0

    @property
    def needs_update(self) -> bool:
        """Whether the guest has read all of its data, or has closed the pipe after reading some."""
        return self.is_open and self.is_filled and not (self._has_reader and unread(self._fd))

    def take_consumed(self) -> int:
        """Return the number of bytes that the guest has read since the last call. :meth:`update` must follow."""
        self._is_final = not self._has_reader
        before, self._filled = self._filled, unread(self._fd)
        return before - self._filled

    def update(self, data: bytes, *, replace: bool, eof: bool) -> bool:
        """Append ``data``, with ``replace`` after removing the unread data. Return False if the guest has just read some of that."""
        if not self.is_open:
            return True
        if replace:
            if len(empty_pipe(self._fd)) != self._filled:
                return False
            self._filled = 0
        with contextlib.suppress(BrokenPipeError):
            write_all(self._fd, data)
            self._filled += len(data)
        if self._is_final or not (self._has_reader or self._filled):
            self._close_pipe()
            self._on_close(Kind.BROKEN)
        elif eof:
            self._close_pipe()
        return True

    async def sync(self) -> None:
        """Do nothing: the next access to a semaphore reports what the guest has read."""

    def close(self) -> None:
        """Close the connection and the pipe; idempotent."""
        super().close()
        self._close_pipe()

    def _on_hangup(self) -> None:
        self._has_reader = False  # home hears of it only after it knows what was read
        if not self._filled:
            self._close_pipe()
            self._on_close(Kind.BROKEN)

    def _close_pipe(self) -> None:
        if self._watch is not None:
            self._watch.close()
        if self.is_open:
            os.close(self._fd)
        self._fd, self._filled = -1, 0

    def _frame(self, frame: Frame) -> None:
        raise FrameError(f"{frame.kind.name} for a mirrored pipe")


class Update(NamedTuple):
    """The arguments of :meth:`CellMirror.update`."""

    data: bytes
    replace: bool
    eof: bool


class HomeMirror(HomePipe):
    """The agent's end of a mirrored pipe. See :class:`HomePipe`. A guest with one has no checkpoints."""

    def __init__(self, fd: int, on_closed: Callable[[], None], on_lost: Callable[[Exception], None]) -> None:
        super().__init__(fd, on_closed, on_lost)
        self._own = reopen(fd, os.O_RDONLY)
        self._scratch = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._mirrored = b""
        self._is_read = False  # the guest has read from it in this cell; a pool's worker never reads most of its pipes
        self._on_change: Callable[[], None] = nothing
        self._is_due = self._is_watched = False  # whether a change is to be reported, and whether the loop watches for data
        self._timer: asyncio.TimerHandle | None = None
        self._state = select.poll()
        self._state.register(self._own, select.POLLIN)
        self._loop = asyncio.get_running_loop()

    def attach(self, sock: socket.socket) -> None:
        """Connect to the new cell whose keeper is behind ``sock``."""
        super().detach()
        self._gone.clear()
        self._link = Link(sock, self._frame, self._lost)
        self._link.start()

    def detach(self) -> None:
        """Stop watching home's pipe, and close the connection to the cell."""
        self._unwatch()
        super().detach()

    def forget(self, before: int) -> None:
        """Do nothing, because there are no checkpoint marks."""

    def close(self) -> None:
        """Close the pipe and the connection; idempotent."""
        super().close()
        self._close_pipe()

    def reset(self, on_change: Callable[[], None]) -> None:
        """Start over with an empty mirror. ``on_change()`` is called once after a :meth:`refresh`, when another is due."""
        self._mirrored, self._is_read, self._on_change = b"", False, on_change

    def consume(self, n: int) -> bool:
        """Take the ``n`` bytes that the guest has read out of home's pipe. Return False if another process has read them too."""
        self._unwatch()
        if not n:
            return True
        read, self._mirrored, self._is_read = self._mirrored[:n], self._mirrored[n:], True
        try:
            return len(read) == n and self._peek(n) == read and os.read(self._own, n) == read
        except BlockingIOError:
            return False

    def refresh(self, *, eager: bool) -> Update:
        """Return what makes the mirror equal to the head of home's pipe. ``eager``: the guest is reading it."""
        head, eof = self._look(max(len(self._mirrored), WINDOW if eager else IDLE_WINDOW))
        replace = not head.startswith(self._mirrored)
        data, self._mirrored = head if replace else head[len(self._mirrored) :], head
        if not eof:
            self._is_due = True
            self._poll_later()
            if self._is_read and not head:
                self._is_watched = True
                self._loop.add_reader(self._own, self._changed)
        return Update(data, replace, eof)

    def _poll_later(self) -> None:
        if self._timer is None:  # on the beat, so that all pipes share one wakeup
            now = self._loop.time()
            self._timer = self._loop.call_at(now + until_beat(now, POLL), self._poll)

    def _poll(self) -> None:
        self._timer = None
        if not self._is_due:
            return
        if self._look(max(len(self._mirrored), 1)) != (self._mirrored, False):
            self._changed()
        else:
            self._poll_later()

    def _changed(self) -> None:
        self._unwatch()
        self._on_change()

    def _unwatch(self) -> None:
        if self._is_watched:
            self._loop.remove_reader(self._own)
        self._is_due = self._is_watched = False

    def _look(self, n: int) -> tuple[bytes, bool]:
        """Return up to ``n`` bytes from the head of the pipe, and whether it is empty and has no writer."""
        events = sum(found for _, found in self._state.poll(0))
        return self._peek(n) if events & select.POLLIN else b"", events == select.POLLHUP

    def _peek(self, n: int) -> bytes:
        try:
            duplicated = libc.tee(self._own, self._scratch[1], n, libc.SPLICE_F_NONBLOCK)
        except BlockingIOError:
            return b""
        return os.read(self._scratch[0], duplicated) if duplicated else b""

    def _close_pipe(self) -> None:
        self._unwatch()
        if not self.closed:
            self.closed = True
            for fd in (self._own, *self._scratch):
                os.close(fd)
            self._close_fd()

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.BROKEN:
            self._close_pipe()
            self._on_closed()
        elif frame.kind is Kind.FIN:
            self._gone.set()
            self._send(Kind.ACK, frame.payload)
        else:
            raise FrameError(f"{frame.kind.name} from the reader of a mirrored pipe")
