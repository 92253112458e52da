"""The keeper's end of a pipe of the guest: a pipe of the cell, of which the guest has one end and the keeper the other."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import select
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable

from mig.channels.base import OUTPUT_WINDOW
from mig.channels.cell_end import CellPipe
from mig.channels.cell_input import CellInput
from mig.channels.failed_writes import FailedWrites, dies_of_sigpipe
from mig.channels.frames import Frame, FrameError, Kind
from mig.channels.link import Barrier
from mig.channels.offload import PipeLink
from mig.channels.records import RunSource
from mig.channels.tty_modes import unread

__all__ = ["CellInput", "CellOutput", "CellPipe", "cell_pipe"]


def _nothing(*_: object, **__: object) -> None:
    """Do nothing; the default callback."""


def _has_writer(fd: int) -> bool:
    poll = select.poll()
    poll.register(fd, select.POLLHUP)
    return not poll.poll(0)


class CellOutput(CellPipe):
    """A pipe that the guest writes; ``fd`` is its reading end. ``pids`` returns the guest's PIDs on this node, which are in ``cgroup``."""

    _link: PipeLink

    def __init__(
        self, fd: int, sock: socket.socket, pids: Callable[[], Iterable[int]], ends: Callable[[], bool],
        on_lost: Callable[[Exception], None], cgroup: str,
    ) -> None:  # fmt: skip
        super().__init__(PipeLink(sock, self._frame, on_lost, OUTPUT_WINDOW, lambda credit: self._source.set_credit(credit)), ends)
        os.set_blocking(fd, False)
        self._source: RunSource = RunSource(fd, self._stream, self._end, self._link.is_batching)
        self._is_synced, self._is_drained = True, False
        self._source.pause()
        self._source.before_read = self._before_read
        self._capacity = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)
        self._pids, self._cgroup = pids, cgroup
        self._on_read: Callable[[], None] = _nothing
        self._on_send: Callable[..., None] = _nothing
        self.fd = fd
        self.may_offload = True
        self.has_sent = False
        self.progress_at = 0.0
        """The monotonic time at which home last reported that the pipe's reader reads."""
        self.dies_of_sigpipe: bool | None = None
        """Whether a write without a reader would kill the guest, as of its first output, when it cannot have exceeded the pipe yet."""
        self._failed_writes: FailedWrites | None = None
        self._on_delayed_close: Callable[[], None] | None = None
        self.is_close_delayed = False
        """Whether the guest has closed its end, and home is not told before :meth:`end_delay` or :meth:`drain`."""
        self._has_ended = False

    @property
    def has_failed_write(self) -> bool:
        """Whether a write of the guest's has failed because this pipe has lost its reader."""
        return self._failed_writes is not None and self._failed_writes.has_any()

    def share(self) -> None:
        """Keep the guest's writes atomic, because home's pipe has other writers. This applies after the next :meth:`sync`."""
        self._source.keep_runs()

    def set_barrier(self, barrier: Barrier, *, in_offload: bool = True) -> None:
        """Make the output pass ``barrier``, and with ``in_offload`` the relay's equivalent from the next offload on."""
        self._link.barrier, self._link.is_ordered = barrier, in_offload

    def start(self) -> None:
        """Start forwarding the guest's output."""
        super().start()
        self._source.resume()

    async def drain(self) -> None:
        """Forward all output in the pipe, and wait for the home agent's acknowledgment."""
        self._is_drained = True
        await self._take_all()
        self.end_delay()
        self._is_synced = True
        await self._link.request(Kind.STOP)

    def resume(self) -> None:
        """Resume reading the guest's output after an aborted move."""
        self._is_drained = False
        if self._source.open:
            self._source.resume()

    async def sync(self) -> None:
        """Forward all output in the pipe, wait for the home agent's acknowledgment, and continue, even if this is cancelled."""
        try:
            await self.drain()
        finally:
            self.resume()

    @property
    def is_synced(self) -> bool:
        """Whether the guest has written nothing since the last :meth:`drain` or :meth:`sync` began."""
        return self._is_synced and not (self._source.open and unread(self._source.fd))

    def watch(self, on_read: Callable[[], None], on_send: Callable[..., None]) -> None:
        """Call ``on_read()`` before data leaves the pipe, and ``on_send(is_data=…)`` before that data or the end of file is sent."""
        self._on_read, self._on_send = on_read, on_send

    @property
    def is_open(self) -> bool:
        """Whether :attr:`fd` is still open."""
        return self._source.open

    @property
    def is_readable(self) -> bool:
        """Whether the pipe has unread output."""
        return self._source.open and unread(self._source.fd) > 0

    @property
    def is_ending(self) -> bool:
        """Whether the guest is exiting."""
        return self._ends()

    def hold(self) -> None:
        """See :meth:`Link.hold`."""
        self._link.hold()

    def release(self) -> None:
        """See :meth:`Link.release`."""
        self._link.release()

    @contextlib.asynccontextmanager
    async def emptied(self) -> AsyncIterator[None]:
        """Take all output from the pipe and the relay, and read no more until the context ends."""
        await self._take_all()
        yield
        if not self._is_drained:
            self.resume()

    async def insert(self, lines: list[bytes]) -> None:
        """Send ``lines`` after the guest's output so far, unless home has been told that this has ended."""
        async with self.emptied():
            if not self._has_ended:
                self._source.set_credit(self._source.credit - sum(map(len, lines)))
                self._link.send_each(lines)

    def delay_close(self, on_close: Callable[[], None]) -> None:
        """Call ``on_close()`` when the guest closes its end, and keep the pipe open for :meth:`insert` until :meth:`end_delay`."""
        self._on_delayed_close = on_close

    def end_delay(self) -> None:
        """Report a close that was delayed, if there is one."""
        if self.is_close_delayed:
            self.is_close_delayed = False
            self._on_close(Kind.EOF)

    async def confirm(self, kind: Kind) -> None:
        """Wait until the output that is not held has reached the home agent (STOP), or home's pipe (SYNC)."""
        with contextlib.suppress(ConnectionError):  # the guest's exit reports a lost channel
            await self._link.request(kind, overtakes=True)

    def report_close(self) -> None:
        """Report a close that was withheld, in order with the guest's other output."""
        if self._withheld is not None:
            self._has_ended = True
            self._on_send(is_data=False)
        super().report_close()

    async def finish(self) -> None:
        """Forward the exited guest's remaining output, and wait for the home agent's acknowledgment."""
        await self._take_all()
        await self._link.request(Kind.FIN)

    def close(self) -> None:
        """Close the connection and the pipe; idempotent."""
        super().close()
        self._source.close()
        if self._failed_writes is not None:
            self._failed_writes.close()

    async def _take_all(self) -> None:
        self._source.pause()
        await self._link.reclaim()
        if self._source.open:
            self._source.pause()  # an overlapping sync may have resumed it
            self._capacity = fcntl.fcntl(self._source.fd, fcntl.F_GETPIPE_SZ)  # the guest may have changed it
            self._source.take_all(self._capacity)

    def _before_read(self) -> None:
        self._on_read()
        if self.dies_of_sigpipe is None and unread(self._source.fd):
            self.dies_of_sigpipe = dies_of_sigpipe(self._pids)

    def _stream(self, data: bytes) -> None:
        self._is_synced, self.has_sent = False, True
        self._on_send(is_data=True)
        if runs := self._source.runs:
            self._link.send_each(runs)
        else:
            self._link.stream(data)
        if self.may_offload:
            self._link.offload_source(self._source, in_runs=bool(runs))

    def _end(self) -> None:
        if self._on_delayed_close is None:
            self._on_close(Kind.EOF)
        else:
            self.is_close_delayed = True
            self._on_delayed_close()

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.CREDIT:
            self.progress_at = time.monotonic()
            if self._source.open:
                self._source.allow(frame.number)
        elif frame.kind is Kind.BROKEN:
            if self._cgroup and not self.dies_of_sigpipe and self._source.open and _has_writer(self._source.fd):
                with contextlib.suppress(OSError):  # then the guest may get a needless warning
                    self._failed_writes = FailedWrites(self._source.fd, self._pids, self._cgroup)
            self._source.close()  # without a reader the guest gets SIGPIPE, as at home
        else:
            raise FrameError(f"{frame.kind.name} from the reader of a pipe")


def cell_pipe(
    fd: int,
    sock: socket.socket,
    direction: str,
    *,
    prefix: bytes = b"",
    shared: bool = False,
    pids: Callable[[], Iterable[int]] = tuple,
    ends: Callable[[], bool] = lambda: False,
    on_lost: Callable[[Exception], None] = _nothing,
    cgroup: str = "",
    has_ended: bool = False,
) -> CellPipe:
    """Create the keeper's end of a pipe that the guest reads (``direction`` "r") or writes ("w"). Data flows after
    :meth:`CellPipe.start`.

    ``sock`` is the connection to the home agent. ``pids`` returns the guest's PIDs on this node, which are in ``cgroup``. ``prefix``
    and ``has_ended`` matter only for "r". For ``ends``, see :class:`CellPipe`. Must be called in the keeper's running loop.
    """
    asyncio.get_running_loop()
    if direction == "r":
        return CellInput(fd, sock, prefix, shared, pids, ends, on_lost, has_ended=has_ended)
    output = CellOutput(fd, sock, pids, ends, on_lost, cgroup)
    if shared:
        output.share()
    return output
