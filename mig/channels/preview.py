"""Input for a guest that never blocks on it: copied to the guest while home still has it, and consumed at home as the guest reads.

A guest that only polls (``poll(..., 0)`` between computations) is never seen waiting, so it is never granted input from a shared pipe.
After a timeout, home duplicates the pipe's contents with tee(2), which consumes nothing, and the cell writes this *preview* into the
guest's pipe. The cell polls how much of it is unread, and home consumes from its pipe what the guest has read. The part that is unread
when the guest moves or exits is dropped, because home's pipe still has it.

One race remains: the guest and another reader at home can both read the same bytes, if they do so within one poll interval
(:data:`FIRST_POLL` to :data:`LAST_POLL` in the cell, :data:`HOME_POLL` at home) plus the network latency. Another reader is detected by
a change in the pipe's first bytes, and the guest's result is marked as unreliable. That fails only if the data repeats exactly (`yes`).
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
from collections.abc import Callable

from mig import losses
from mig.channels.base import reopen
from mig.channels.tty_modes import unread
from mig.kernel import libc

SIZE = 4096
"""The size of one preview in bytes, which fits into any empty pipe."""
WAIT_TIMEOUT, EAGER = 0.3, 0.03
"""Seconds that home's WANT stays unanswered before a preview is requested; EAGER applies if the guest read the previous preview."""
CONTENDED = 600.0
"""The same for a guest that has waited for input before, once another reader has taken a preview: a worker on a queue of tasks."""
FIRST_POLL, LAST_POLL = 0.02, 0.1
"""The first and the longest interval, in seconds, between the cell's polls of an unread preview."""
HOME_POLL = (0.1, 0.5)
"""The first and the longest interval, in seconds, between home's checks whether another reader took previewed data."""


class CellPreview:
    """The cell's side of a preview. ``consumed(n)`` is called when the guest has read ``n`` more bytes of it."""

    def __init__(self, consumed: Callable[[int], None]) -> None:
        self._consumed = consumed
        self._fd = -1
        self._left = 0
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()

    @property
    def shown(self) -> bool:
        """Whether the guest had unread preview bytes at the last poll."""
        return self._left > 0

    def show(self, fd: int, n: int) -> None:
        """Start tracking a preview of ``n`` bytes that was written into the empty pipe whose write end is ``fd``."""
        self._fd, self._left = fd, n
        self._timer = self._loop.call_later(FIRST_POLL, self._poll, FIRST_POLL)

    def settle(self, left: int | None = None) -> None:
        """End the preview and report what the guest has read, after it exited or ``left`` unread bytes were removed from its pipe."""
        self._account(left)
        self._left = 0
        self.forget()

    def forget(self) -> None:
        """Stop polling; idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _account(self, left: int | None = None) -> bool:
        if not self._left:
            return False
        if left is None:
            left = unread(self._fd)
        taken, self._left = self._left - left, left
        if taken > 0:
            self._consumed(taken)
        return taken > 0

    def _poll(self, pause: float) -> None:
        self._timer = None
        pause = FIRST_POLL if self._account() else min(pause * 1.5, LAST_POLL)
        if self._left:
            self._timer = self._loop.call_later(pause, self._poll, pause)


class HomePreview:
    """Home's side of a preview of the pipe behind ``fd``, a private non-blocking description that remains the caller's.

    ``on_void()`` is called once for a preview, if another reader has taken any of the previewed bytes.
    """

    def __init__(self, fd: int, on_void: Callable[[], None]) -> None:
        self._fd, self._on_void = fd, on_void
        self._pipe: tuple[int, int] | None = None
        self._ahead = b""  # what the guest has before it, and home's pipe too
        self._void = False
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()

    @property
    def shown(self) -> bool:
        """Whether the guest has a preview."""
        return bool(self._ahead)

    def take(self, n: int) -> bytes | None:
        """Return a new preview of up to ``n`` bytes; None if the pipe is empty, and no bytes at EOF."""
        self.forget()
        data = self.peek(min(n, SIZE))
        if data:
            self._ahead = data
            self._timer = self._loop.call_later(HOME_POLL[0], self._poll, HOME_POLL[0])
        return data

    def consumed(self, n: int) -> bytes:
        """Return the ``n`` preview bytes that the guest has read, and remove them from home's pipe unless another reader took them."""
        read, self._ahead = self._ahead[:n], self._ahead[n:]
        if read and not self.remove(read):
            self._withdraw()
        return read

    def remove(self, read: bytes) -> bool:
        """Remove from home's pipe what the guest has a copy of. Report a loss and return False if another reader has taken it."""
        if self._void or self.peek(len(read)) != read or self._take_out(len(read)) != read:
            losses.report("it and another process have both read the same input from a pipe that they share")
            return False
        return True

    def _take_out(self, n: int) -> bytes:
        try:
            return os.read(self._fd, n)
        except BlockingIOError:  # another reader has taken it this instant
            return b""

    def forget(self) -> None:
        """Discard the current preview; idempotent."""
        self._ahead, self._void = b"", False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def close(self) -> None:
        """Discard the preview, and close the scratch pipe."""
        self.forget()
        if self._pipe is not None:
            for fd in self._pipe:
                os.close(fd)
            self._pipe = None

    def _withdraw(self) -> None:
        if not self._void:
            self._void = True
            self._on_void()

    def _poll(self, pause: float) -> None:
        self._timer = None
        if not self._ahead or self._void:
            return
        if self.peek(len(self._ahead)) != self._ahead:
            self._withdraw()
            return
        pause = min(pause * 1.5, HOME_POLL[1])
        self._timer = self._loop.call_later(pause, self._poll, pause)

    def peek(self, n: int) -> bytes | None:
        """Return up to ``n`` bytes without consuming them; None if the pipe is empty, and no bytes at EOF."""
        if self._pipe is None:
            self._pipe = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        r, w = self._pipe
        if n > SIZE:
            with contextlib.suppress(PermissionError):  # above fs.pipe-max-size: the result is shorter
                fcntl.fcntl(w, fcntl.F_SETPIPE_SZ, fcntl.fcntl(self._fd, fcntl.F_GETPIPE_SZ))
        try:
            duplicated = libc.tee(self._fd, w, n, libc.SPLICE_F_NONBLOCK)
        except BlockingIOError:
            return None
        if duplicated:
            return os.read(r, duplicated)
        # tee(2) also returns 0 when another reader empties the pipe during the call
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        return b"" if poll.poll(0) == [(self._fd, select.POLLHUP)] else None


def empty_pipe(reference: int) -> bytes:
    """Read and return everything in the pipe of which ``reference`` is any descriptor, whether or not the pipe has a writer."""
    reader = reopen(reference, os.O_RDONLY)
    data = bytearray()
    try:
        while piece := os.read(reader, 64 << 10):
            data += piece
    except BlockingIOError:
        pass  # empty, and we are its writer
    finally:
        os.close(reader)
    return bytes(data)
