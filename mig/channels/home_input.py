"""The home agent's end of a pipe that the guest reads."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable

from mig.channels.base import WINDOW, DemandedSource, Source, reopen
from mig.channels.frames import MAX_PAYLOAD, Frame, FrameError, Kind
from mig.channels.home_end import HomePipe, placeholder_pipe
from mig.channels.input_replay import InputLog
from mig.channels.offload import PipeLink
from mig.channels.preview import HomePreview
from mig.channels.tty_modes import unread


class HomeInput(HomePipe):
    """A pipe that the guest reads: data flows from home's descriptor to the cell.

    With ``shared``, other processes at home read it too, so only what the guest waits for, or has read of a preview, is taken from it.
    """

    _link: PipeLink | None

    def __init__(self, fd: int, shared: bool, on_closed: Callable[[], None], on_lost: Callable[[Exception], None]) -> None:
        super().__init__(fd, on_closed, on_lost)
        own, self.is_shared = reopen(fd, os.O_RDONLY), shared
        self._source: Source | DemandedSource
        if shared:
            self._source = DemandedSource(own, lambda: self._send(Kind.WANT), self._data, self._end)
        else:
            self._source = Source(own, self._data, self._end, lambda: self._link is not None and self._link.is_batching())
        self._preview = HomePreview(own, lambda: self._send(Kind.RETRACT))
        self._eof = self._eof_sent = self._defers_end = False
        self._held = False
        self._log: InputLog | None = None
        self._credit = 0  # for replayed input
        self.prefix = b""
        """The result of :meth:`peek`, if the next cell has got it. :meth:`attach` removes it from the pipe."""

    @property
    def available(self) -> int:
        """The number of bytes in the pipe that only the guest can read."""
        return unread(self._source.fd) if isinstance(self._source, Source) and self._source.open else 0

    @property
    def is_withholding(self) -> bool:
        """Whether the pipe has input that other processes could read too."""
        return isinstance(self._source, DemandedSource) and self._source.open and unread(self._source.fd) > 0

    def peek(self, n: int) -> bytes:
        """Return up to ``n`` of the :attr:`available` bytes without consuming them."""
        return (self._preview.peek(n) or b"") if n else b""

    def ends_after(self, n: int) -> bool:
        """Return whether the pipe has no writer, and exactly ``n`` bytes."""
        if not self._source.open:
            return self._eof
        hangup = select.poll()
        hangup.register(self._source.fd, select.POLLHUP)
        return bool(hangup.poll(0)) and unread(self._source.fd) == n  # in this order, because a writer may add more

    def attach(self, sock: socket.socket) -> None:
        """Start forwarding input to the new cell whose keeper is behind ``sock``."""
        self.detach()
        if self.prefix:
            self._preview.remove(self.prefix)
            self.prefix = b""
        self._gone.clear()
        self._link = PipeLink(sock, self._frame, self._lost, WINDOW, self._set_credit)
        self._link.start()
        self._credit, self._eof_sent = 0, False
        self._set_credit(0)
        self._resume_input()

    def _set_credit(self, n: int) -> None:
        if isinstance(self._source, Source) and self._source.open:
            self._source.set_credit(n)

    async def hold(self) -> None:
        """Stop forwarding input, and wait until all forwarded input has reached the keeper."""
        self._held = True
        if self._source.open:
            self._source.pause()
        if self._link is not None:
            await self._link.request(Kind.STOP)

    def resume(self) -> None:
        """Resume forwarding after an aborted move, unless the cell reads the real descriptor itself."""
        if self._link is not None:
            self._resume_input()

    def detach(self) -> None:
        """Stop reading home's pipe, and close the connection to the cell."""
        if self._source.open:
            self._source.pause()
        self._preview.forget()
        super().detach()

    def close(self) -> None:
        """Close the pipe, the connection and the replay log; idempotent."""
        super().close()
        self._preview.close()
        self._source.close()
        if self._log is not None:
            self._log.close()
            self._log = None

    @property
    def idle(self) -> bool:
        """Whether no input remains to be replayed."""
        return not self._left

    def mark(self, number: int) -> None:
        """Set a checkpoint mark, and log all input from now on for replay."""
        if self._log is None:
            self._log = InputLog()
        self._log.mark(number)

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks below ``before`` (-1: all), and the input that only they need."""
        if self._log is not None:
            self._log.forget(before)
            self._forget_all()

    def has(self, mark: int) -> bool:
        """Return whether input can be replayed from this checkpoint mark."""
        return self._log is not None and self._log.has(mark)

    def rewind(self, to: int) -> None:
        """Detach from the lost cell, and prepare to replay the input since checkpoint mark ``to``."""
        self.detach()
        if self._log is not None:
            self._log.rewind(to)
        if self.closed:  # the guest had closed it: there is nothing after what it had been given
            self._eof = True
            if self.fd < 0:
                self.fd = placeholder_pipe("r")

    # -- replay ----------------------------------------------------------------------------------------------------------------

    @property
    def _left(self) -> int:
        return self._log.left if self._log is not None else 0

    def _resume_input(self) -> None:
        """Let input flow: first the input to replay, then new input from home."""
        self._held = False
        if self._left:
            if isinstance(self._source, DemandedSource):
                self._send(Kind.WANT)
            else:
                self._replay(0)
        elif self._source.open:
            self._source.resume()
        elif self._eof:
            self._send_end()

    def _replay(self, credit: int) -> None:
        self._credit += credit
        while not self._held and self._credit > 0 and self._log is not None and self._log.left:
            data = self._log.replay(min(self._credit, MAX_PAYLOAD))
            self._credit -= len(data)
            self._send(Kind.DATA, data)
        if self._held:
            return
        if self._left:
            if isinstance(self._source, DemandedSource):
                self._send(Kind.WANT)
        else:
            self._set_credit(self._credit)
            self._forget_all()
            self._resume_input()

    def _forget_all(self) -> None:
        if self._log is not None and not self._log.needed:
            self._log.close()
            self._log = None

    # -- from home's pipe ------------------------------------------------------------------------------------------------------

    def _lost(self, e: Exception) -> None:
        if self._source.open:
            self._source.pause()
        self._preview.forget()
        super()._lost(e)

    def _data(self, data: bytes) -> None:
        if self._log is not None:
            self._log.add(data)
        if self._link is not None and isinstance(self._source, Source):
            self._link.stream(data)
            if self._log is None:
                self._link.offload_source(self._source)
        else:
            self._send(Kind.DATA, data)  # the guest waits for exactly this

    def _end(self) -> None:
        self._preview.close()
        self._source.close()
        self._eof = True
        self._send_end()

    def defer_end(self, on: bool) -> None:
        """Keep the end of file from the cell, or send it now if it is due."""
        self._defers_end = on
        if self._eof and self._link is not None and not (self._held or self._left):
            self._send_end()

    def _send_end(self) -> None:
        if not (self._eof_sent or self._defers_end):
            self._eof_sent = True
            self._send(Kind.EOF)

    def _show(self, source: DemandedSource, n: int) -> None:
        if not source.asked:
            return  # a move began meanwhile; the next cell gets a new offer
        data = self._preview.take(n)
        if data:
            self._send(Kind.PREVIEW, data)
        elif data is None:
            source.ask_again()  # another reader was faster
        else:
            self._end()

    def _read_ahead(self, source: DemandedSource, n: int) -> None:
        read = self._preview.consumed(n)
        if self._log is not None:
            self._log.add(read)
        if not self._preview.shown:
            self._preview.forget()
            source.ask_again()

    def _frame(self, frame: Frame) -> None:
        if self._left and frame.kind in (Kind.CREDIT, Kind.PEEK):
            # replayed input belongs to the guest alone, even on a shared pipe, so it may get more than it asked for
            self._replay(frame.number if isinstance(self._source, Source) else MAX_PAYLOAD)
            return
        if frame.kind is Kind.PEEK and not self._source.open:
            return  # the cell asked before it received EOF
        if isinstance(self._source, DemandedSource) and self._source.open:
            if frame.kind is Kind.PEEK:
                self._show(self._source, frame.number)
                return
            if frame.kind is Kind.CONSUMED:
                self._read_ahead(self._source, frame.number)
                return
            if frame.kind is Kind.RETRACT:
                self._preview.forget()
                self._source.ask_again()
                return
        if frame.kind is Kind.CREDIT:
            if isinstance(self._source, Source):
                self._source.allow(frame.number)
            else:
                self._preview.forget()
                self._source.grant(frame.number)
        elif frame.kind is Kind.BROKEN:
            self._closed_by_guest()
        elif frame.kind is Kind.FIN:
            self._gone.set()
            self._send(Kind.ACK, frame.payload)
        elif frame.kind is Kind.SYNC:
            self._send(Kind.ACK, frame.payload)
        else:
            raise FrameError(f"{frame.kind.name} from the reader of a pipe")

    def _closed_by_guest(self) -> None:
        if self.closed:  # a restarted guest repeats its close
            return
        self.closed = True
        self._preview.close()
        self._source.close()
        self._close_fd()
        self._on_closed()
