"""The keeper's end of a pipe that the guest reads."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterable

from mig.channels import demand
from mig.channels.base import WINDOW, HangupWatch, Sink
from mig.channels.cell_end import CellPipe
from mig.channels.flow_control import CreditWindow
from mig.channels.frames import Frame, FrameError, Kind, number
from mig.channels.gate import Gate
from mig.channels.missed_polls import MissedPolls
from mig.channels.offload import PipeLink
from mig.channels.preview import CONTENDED, EAGER, SIZE, WAIT_TIMEOUT, CellPreview, empty_pipe
from mig.channels.tty_modes import unread


class CellInput(CellPipe):
    """A pipe that the guest reads; ``fd`` is its write end. ``prefix``, the unread input from the previous cell, is delivered first.

    With ``has_ended`` the end of file follows it.
    """

    _link: PipeLink

    def __init__(
        self, fd: int, sock: socket.socket, prefix: bytes, shared: bool, pids: Callable[[], Iterable[int]], ends: Callable[[], bool],
        on_lost: Callable[[Exception], None], *, has_ended: bool = False,
    ) -> None:  # fmt: skip
        self._window = CreditWindow(WINDOW, lambda n: self._link.send(Kind.CREDIT, number(n)), WINDOW // 4)
        super().__init__(PipeLink(sock, self._frame, on_lost, WINDOW, self._window.open, self._grant_credit), ends)
        os.set_blocking(fd, False)
        # A reference that is neither a reader nor a writer: through it the pipe can be emptied after we have closed our end of it.
        self._path = os.open(f"/proc/self/fd/{fd}", os.O_PATH | os.O_CLOEXEC)
        self._sink = Sink(fd, self._written, self._broken)
        self._watch: HangupWatch | None = None
        self._prefix, self._shared, self._eof, self._pids = prefix, shared, has_ended, pids
        self._reader_gone = self._closed = self._has_waited = False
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

    def watch_polls(self, polls: MissedPolls) -> None:
        """Report to ``polls``. Call this after :meth:`start`, before the guest runs."""
        self.polls = polls
        if self._sink.open:
            polls.watch(f"pipe:[{os.fstat(self._path).st_ino}]", self._pids(), self._unread())

    def _unread(self) -> int:
        return unread(self._sink.fd) + self._sink.pending

    def _judge_polls(self) -> None:
        if self._sink.open:
            self.polls.judge(self._unread())

    async def drain(self) -> None:
        """Withdraw any preview, and wait until home has consumed from its pipe the part that the guest has read."""
        self._gate.forget()
        self._withdraw()
        if self._unconfirmed:
            await self._link.request(Kind.SYNC)
            self._unconfirmed = False
        self._judge_polls()

    async def sync(self) -> None:
        """Withdraw any preview, and wait until home has consumed the part that the guest has read. Home then offers the rest again."""
        if self._preview.shown:
            self._withdraw()
            self._link.send(Kind.RETRACT)
        await self._link.request(Kind.SYNC)

    @property
    def ended(self) -> bool:
        """Whether all input has arrived."""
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
        self._judge_polls()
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
            self.polls.on_data()
            self._sink.put(frame.payload)
            if self._sink.open:
                self.polls.on_written(len(frame.payload))
            self._gate.delivered()
        elif frame.kind is Kind.EOF:
            self._eof = True
            self.polls.on_supply()
            self.polls.on_read()
            self._finish_sink()
        elif frame.kind is Kind.WANT:
            if not self._eof:  # else it offers the end of file that has come with the guest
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
            self._judge_polls()
            self._close_sink()
            self._on_close(Kind.BROKEN)
