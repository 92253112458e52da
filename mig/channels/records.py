"""Keep writes of up to PIPE_BUF bytes atomic in a pipe that has other writers.

The kernel never spreads such a write over two pages of a pipe. So the guest's pipe is read in *runs*: the contents of one page, or of
several full ones. A run is one DATA frame, and one write at home, which the kernel can cut only at a multiple of PIPE_BUF.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections import deque
from collections.abc import Callable
from select import PIPE_BUF

from mig.channels.base import Sink, Source
from mig.channels.frames import MAX_PAYLOAD
from mig.channels.tty_modes import unread
from mig.kernel import libc


def interleaved(why: str) -> str:
    """Return the warning that the guest's output may be out of order with that of the pipe's other writers."""
    return f"its output may be interleaved with that of others in the same pipe, because {why}; check that output"


class RunReader:
    """Reads runs from non-blocking pipes that have no other reader. tee(2) into a pipe of one page reveals the length of the first."""

    def __init__(self) -> None:
        self._gauge = list(os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK))
        fcntl.fcntl(self._gauge[0], fcntl.F_SETPIPE_SZ, PIPE_BUF)

    def read(self, fd: int) -> bytes:
        """Return the next run, or b"" at the end of file. Raises ``BlockingIOError``."""
        size = unread(fd)
        if not size or (size > PIPE_BUF and (size % PIPE_BUF or size != fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ))):
            size = libc.tee(fd, self._gauge[1], MAX_PAYLOAD, os.SPLICE_F_NONBLOCK)
            os.read(self._gauge[0], size)
        return os.read(fd, min(size, MAX_PAYLOAD) or PIPE_BUF)  # an empty page is not the end of file

    def close(self) -> None:
        """Release the descriptors; idempotent."""
        while self._gauge:
            os.close(self._gauge.pop())


class RunSource(Source):
    """A source that reads whole runs after :meth:`keep_runs`, and may exceed its credit by one."""

    _reader: RunReader | None = None
    runs: list[bytes] | None = None
    """The runs of which the latest data consists."""
    before_read: Callable[[], None] | None = None

    def keep_runs(self) -> None:
        """Read in runs from now on; idempotent."""
        if self.open and self._reader is None:
            self._reader = RunReader()

    def read_some(self, n: int) -> bytes:
        """Read runs until they amount to ``n`` bytes or the pipe is empty."""
        if self.before_read is not None:
            self.before_read()
        if self._reader is None:
            return super().read_some(n)
        self.runs = [self._reader.read(self.fd)]
        with contextlib.suppress(BlockingIOError):  # the injector has taken a write back
            while (n := n - len(self.runs[-1])) > 0 and unread(self.fd):
                self.runs.append(self._reader.read(self.fd))
        return b"".join(self.runs)

    def close(self) -> None:
        """Close the descriptor; idempotent."""
        super().close()
        if self._reader is not None:
            self._reader.close()


class RunSink(Sink):
    """A sink that cuts the data of a :meth:`put` only where a run may be cut."""

    def __init__(self, fd: int, on_written: Callable[[int], None], on_broken: Callable[[], None]) -> None:
        super().__init__(fd, on_written, on_broken)
        self._sizes: deque[int] = deque()
        self.left_in_pipe = self.dropped = 0
        """The bytes that were in the pipe and in the buffer when the sink was closed."""
        self.capacity = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)

    def close(self) -> None:
        """Close the descriptor and drop the buffer; idempotent."""
        if self.open:
            self.left_in_pipe, self.dropped = unread(self.fd), self.pending
            self.capacity = fcntl.fcntl(self.fd, fcntl.F_GETPIPE_SZ)
        super().close()

    def put(self, data: bytes) -> None:
        """Write a run, or its end if a restarted guest has repeated the rest."""
        for size in filter(None, (len(data) % PIPE_BUF, len(data) // PIPE_BUF * PIPE_BUF)):
            if self._sizes and self._sizes[-1] + size <= PIPE_BUF:
                self._sizes[-1] += size
            else:
                self._sizes.append(size)
        super().put(data)

    def next_size(self) -> int:
        """Return the size of the first run."""
        return self._sizes[0]

    def write_some(self, data: bytes) -> int:
        """Write as much of the first run as the pipe takes."""
        self._sizes[0] -= (n := super().write_some(data))
        if not self._sizes[0]:
            self._sizes.popleft()
        return n
