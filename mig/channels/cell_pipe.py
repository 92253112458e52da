"""The keeper's end of a pipe of the guest: a pipe of the cell, of which the guest has one end and the keeper the other."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import select
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable

from mig.channels import demand
from mig.channels.base import OUTPUT_WINDOW, WINDOW, HangupWatch, Sink
from mig.channels.failed_writes import FailedWrites, dies_of_sigpipe
from mig.channels.flow_control import CreditWindow
from mig.channels.frames import Frame, FrameError, Kind, number
from mig.channels.gate import Gate
from mig.channels.link import Barrier, Link
from mig.channels.missed_polls import MissedPolls
from mig.channels.offload import PipeLink
from mig.channels.preview import CONTENDED, EAGER, SIZE, WAIT_TIMEOUT, CellPreview, empty_pipe
from mig.channels.records import RunSource
from mig.channels.tty_modes import unread


def _nothing(*_: object, **__: object) -> None:
    """Do nothing; the default callback."""


class CellPipe:
    """The base class for both directions of the keeper's end of a pipe; :func:`cell_pipe` creates one.

    The object owns ``fd``, the keeper's end, and makes it non-blocking (the guest's end is another description). No other process may
    hold a copy. ``ends()`` returns whether the guest is exiting or lost; the closing of its end is then not reported, because the exit
    implies it or a restart reopens it. ``on_lost(error)`` is called when the connection to the home agent is lost.
    """

    def __init__(self, link: Link, ends: Callable[[], bool]) -> None:
        self._link = link
        self._ends = ends
        self._withheld: Kind | None = None

    def start(self) -> None:
        """Start forwarding data, because the guest runs in this cell now."""
        self._link.start()

    async def drain(self) -> None:
        """Send the frozen guest's remaining output, and wait until the home agent has all of it.

        Raises ``ConnectionError`` if the connection is lost.
        """

    def rest(self) -> bytes:
        """Remove and return the frozen guest's unread input, for the next cell's ``prefix``. :meth:`resume` puts it back."""
        return b""

    def resume(self) -> None:
        """Resume forwarding after an aborted move."""

    async def sync(self) -> None:
        """Wait until the home agent knows all that the running guest has written or read so far. Raises ``ConnectionError``."""
        raise NotImplementedError

    def report_close(self) -> None:
        """Report a close of the guest's end that was withheld while its root exited, because the guest turns out to live on."""
        if self._withheld is not None:
            self._link.send(self._withheld)
            self._withheld = None

    def _on_close(self, report: Kind) -> None:
        self._withheld = report
        if not self._ends():
            self.report_close()

    async def finish(self) -> None:
        """Send the exited guest's remaining output, and wait until the home agent has acknowledged the end of the stream.

        Raises ``ConnectionError`` if the connection is lost.
        """
        await self._link.request(Kind.FIN)

    def close(self) -> None:
        """Close everything, at once; idempotent."""
        self._link.close()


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

    def set_barrier(self, barrier: Barrier | None) -> None:
        """Make the output pass ``barrier``, or the relay's equivalent during an offload. A change applies to the next offload."""
        self._link.barrier = barrier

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


class CellInput(CellPipe):
    """A pipe that the guest reads; ``fd`` is its write end. ``prefix``, the unread input from the previous cell, is delivered first."""

    _link: PipeLink

    def __init__(
        self, fd: int, sock: socket.socket, prefix: bytes, shared: bool, pids: Callable[[], Iterable[int]], ends: Callable[[], bool],
        on_lost: Callable[[Exception], None],
    ) -> None:  # fmt: skip
        self._window = CreditWindow(WINDOW, lambda n: self._link.send(Kind.CREDIT, number(n)), WINDOW // 4)
        super().__init__(PipeLink(sock, self._frame, on_lost, WINDOW, self._window.open, self._grant_credit), ends)
        os.set_blocking(fd, False)
        # A reference that is neither a reader nor a writer: through it the pipe can be emptied after we have closed our end of it.
        self._path = os.open(f"/proc/self/fd/{fd}", os.O_PATH | os.O_CLOEXEC)
        self._sink = Sink(fd, self._written, self._broken)
        self._watch: HangupWatch | None = None
        self._prefix, self._shared = prefix, shared
        self._eof = self._reader_gone = self._closed = self._has_waited = False
        pipe = demand.pipe(os.fstat(fd).st_ino)
        self._gate = Gate(pids, pipe, self._empty, self._grant, WAIT_TIMEOUT, lambda: self._link.send(Kind.PEEK, number(SIZE)))
        self._preview = CellPreview(self._consumed)
        self._unconfirmed = False  # home may not know yet what was read of a preview
        self.polls = MissedPolls()

    def start(self) -> None:
        """Deliver the prefix, and start accepting input from home."""
        super().start()
        self._watch = HangupWatch(self._sink.fd, self._broken)
        self._put_back(self._prefix)

    async def drain(self) -> None:
        """Withdraw any preview, and wait until home has consumed from its pipe the part that the guest has read."""
        self._gate.forget()
        self._withdraw()
        if self._unconfirmed:
            await self._link.request(Kind.SYNC)
            self._unconfirmed = False

    async def sync(self) -> None:
        """Withdraw any preview, and wait until home has consumed the part that the guest has read. Home then offers the rest again."""
        if self._preview.shown:
            self._withdraw()
            self._link.send(Kind.RETRACT)
        await self._link.request(Kind.SYNC)

    @property
    def ended(self) -> bool:
        """Whether home has sent EOF."""
        return self._eof

    def rest(self) -> bytes:
        """Remove and return the frozen guest's unread input, for the next cell's ``prefix``."""
        self._gate.forget()
        if self._reader_gone:
            return b""
        self._withdraw()
        self._prefix += empty_pipe(self._path) + (self._sink.take() if self._sink.open else b"")
        return self._prefix

    def resume(self) -> None:
        """Put the unread input back into the pipe after an aborted move."""
        if self._prefix and not self._sink.open and not self._reader_gone:
            try:
                writer = os.open(f"/proc/self/fd/{self._path}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            except OSError as e:
                if e.errno != errno.ENXIO:
                    raise
                self._broken()
                return
            self._sink = Sink(writer, self._written, self._broken)
        self._put_back(self._prefix)

    async def finish(self) -> None:
        """Report how much of a preview the exited guest has read, and wait for the home agent's acknowledgment."""
        self._gate.forget()
        self._preview.settle()
        if self.polls.has_news:  # home may have more to offer
            await self._link.request(Kind.SYNC)
        await super().finish()
        self.polls.on_exit()

    def close(self) -> None:
        """Close the connection and the pipe; idempotent."""
        super().close()
        self._gate.forget()
        self._preview.forget()
        if not self._closed:
            self._closed = True
            self._close_sink()
            os.close(self._path)

    def _put_back(self, prefix: bytes) -> None:
        self._prefix = b""
        if prefix and self._sink.open:
            self._sink.put(prefix)
        if self._eof:
            self._finish_sink()
        self._grant_credit()

    def _written(self, _: int) -> None:
        self._grant_credit()

    def _grant_credit(self) -> None:
        if not self._shared and not self._link.offload_sink(self._sink, self._window.due):
            self._window.replenish(len(self._prefix) + self._sink.pending, 0)

    def _empty(self) -> bool:
        if not self._sink.open or self._sink.pending or self._preview.shown:
            return False
        return not unread(self._sink.fd)

    def _grant(self, n: int) -> None:
        self._gate.timeout, self._has_waited = max(self._gate.timeout, WAIT_TIMEOUT), True
        self.polls.on_supply()
        self.polls.on_read()
        self._link.send(Kind.CREDIT, number(n))

    def _show(self, data: bytes) -> None:
        if not data or not self._empty():
            self._link.send(Kind.RETRACT)
            return
        self.polls.on_supply()
        self._sink.put(data)
        if self._sink.open:
            self._preview.show(self._sink.fd, len(data))

    def _consumed(self, n: int) -> None:
        self._gate.timeout = EAGER
        self.polls.on_read()
        self._unconfirmed = True
        self._link.send(Kind.CONSUMED, number(n))

    def _withdraw(self) -> None:
        """Remove the unread part of a preview from the guest's pipe. A running guest may read concurrently."""
        if self._preview.shown:
            self._preview.settle(len(empty_pipe(self._path)))

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.DATA:
            self._window.received(len(frame.payload))
            self._sink.put(frame.payload)
            self._gate.delivered()
        elif frame.kind is Kind.EOF:
            self._eof = True
            self.polls.on_supply()
            self.polls.on_read()
            self._finish_sink()
        elif frame.kind is Kind.WANT:
            self.polls.on_offer()
            self._gate.ask()
        elif frame.kind is Kind.PREVIEW:
            self._show(frame.payload)
        elif frame.kind is Kind.RETRACT:
            self._withdraw()
            if self._has_waited:
                self._gate.timeout = CONTENDED
            self._link.send(Kind.RETRACT)
        elif frame.kind is Kind.STOP:
            self._gate.forget()
            self._link.send(Kind.ACK, frame.payload)
        else:
            raise FrameError(f"{frame.kind.name} from the writer of a pipe")

    def _finish_sink(self) -> None:
        if self._watch is not None:
            self._watch.close()
        if self._sink.open:
            self._sink.close_when_flushed()

    def _close_sink(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self._sink.close()

    def _broken(self) -> None:
        """Handle the guest's closing of its last read descriptor."""
        if not self._reader_gone:
            self._reader_gone = True
            self._preview.settle()
            self._close_sink()
            self._on_close(Kind.BROKEN)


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
) -> CellPipe:
    """Create the keeper's end of a pipe that the guest reads (``direction`` "r") or writes ("w"). Data flows after
    :meth:`CellPipe.start`.

    ``sock`` is the connection to the home agent. ``pids`` returns the guest's PIDs on this node, which are in ``cgroup``. ``prefix``
    matters only for "r". For ``ends``, see :class:`CellPipe`. Must be called in the keeper's running loop.
    """
    asyncio.get_running_loop()
    if direction == "r":
        return CellInput(fd, sock, prefix, shared, pids, ends, on_lost)
    output = CellOutput(fd, sock, pids, ends, on_lost, cgroup)
    if shared:
        output.share()
    return output
