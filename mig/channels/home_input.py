"""The home agent's end of a pipe that the guest reads."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable

from mig.channels.base import DemandedSource, Link, Source, reopen
from mig.channels.frames import MAX_PAYLOAD, Frame, FrameError, Kind
from mig.channels.home_end import HomePipe, stand_in
from mig.channels.input_replay import Given
from mig.channels.preview import HomePreview


class HomeInput(HomePipe):
    """A pipe that the guest reads: home's descriptor → cell.

    With ``shared``, others at home read it too, and only what the guest waits for is taken from it, or what it read of a preview.
    """

    def __init__(self, fd: int, shared: bool, on_closed: Callable[[], None], on_lost: Callable[[Exception], None]) -> None:
        super().__init__(fd, on_closed, on_lost)
        own = reopen(fd, os.O_RDONLY)
        self._source: Source | DemandedSource
        if shared:
            self._source = DemandedSource(own, lambda: self._send(Kind.WANT), self._data, self._end)
        else:
            self._source = Source(own, self._data, self._end)
        self._preview = HomePreview(own, lambda: self._send(Kind.RETRACT))
        self._eof = self._eof_sent = False
        self._held = False
        self._given: Given | None = None
        self._credit = 0  # for what is given again

    def attach(self, sock: socket.socket) -> None:
        """As :meth:`HomePipe.attach`."""
        self.detach()
        self._gone.clear()
        self._link = Link(sock, self._frame, self._lost)
        self._link.start()
        self._credit, self._eof_sent = 0, False
        if isinstance(self._source, Source) and self._source.open:
            self._source.set_credit(0)
        self._go_on()

    async def hold(self) -> None:
        """As :meth:`HomePipe.hold`."""
        self._held = True
        if self._source.open:
            self._source.pause()
        if self._link is not None:
            await self._link.request(Kind.STOP)

    def resume(self) -> None:
        """As :meth:`HomePipe.resume`; a cell that uses the real descriptor has nobody read it in between."""
        if self._link is not None:
            self._go_on()

    def detach(self) -> None:
        """As :meth:`HomePipe.detach`."""
        if self._source.open:
            self._source.pause()
        self._preview.forget()
        super().detach()

    def close(self) -> None:
        """As :meth:`HomePipe.close`."""
        super().close()
        self._preview.close()
        self._source.close()
        if self._given is not None:
            self._given.close()
            self._given = None

    @property
    def idle(self) -> bool:
        """As :attr:`HomePipe.idle`."""
        return not self._left

    def mark(self, number: int) -> None:
        """As :meth:`HomePipe.mark`."""
        if self._given is None:
            self._given = Given()
        self._given.mark(number)

    def forget(self, before: int) -> None:
        """As :meth:`HomePipe.forget`."""
        if self._given is not None:
            self._given.forget(before)
            self._forget_all()

    def has(self, mark: int) -> bool:
        """As :meth:`HomePipe.has`."""
        return self._given is not None and self._given.has(mark)

    def rewind(self, to: int) -> None:
        """As :meth:`HomePipe.rewind`."""
        self.detach()
        if self._given is not None:
            self._given.rewind(to)
        if self.closed:  # the guest had closed it: there is nothing after what it had been given
            self._eof = True
            if self.fd < 0:
                self.fd = stand_in("r")

    # -- what is given again ---------------------------------------------------------------------------------------------------

    @property
    def _left(self) -> int:
        return self._given.left if self._given is not None else 0

    def _go_on(self) -> None:
        """Input flows: first what is given again, then what home has."""
        self._held = False
        if self._left:
            if isinstance(self._source, DemandedSource):
                self._send(Kind.WANT)
            else:
                self._give_again(0)
        elif self._source.open:
            self._source.resume()
        elif self._eof:
            self._send_end()

    def _give_again(self, credit: int) -> None:
        self._credit += credit
        while not self._held and self._credit > 0 and self._given is not None and self._given.left:
            data = self._given.again(min(self._credit, MAX_PAYLOAD))
            self._credit -= len(data)
            self._send(Kind.DATA, data)
        if self._held:
            return
        if self._left:
            if isinstance(self._source, DemandedSource):
                self._send(Kind.WANT)
        else:
            if isinstance(self._source, Source) and self._source.open:
                self._source.set_credit(self._credit)
            self._forget_all()
            self._go_on()

    def _forget_all(self) -> None:
        if self._given is not None and not self._given.needed:
            self._given.close()
            self._given = None

    # -- from home's pipe ------------------------------------------------------------------------------------------------------

    def _lost(self, e: Exception) -> None:
        if self._source.open:
            self._source.pause()
        self._preview.forget()
        super()._lost(e)

    def _data(self, data: bytes) -> None:
        if self._given is not None:
            self._given.add(data)
        self._send(Kind.DATA, data)

    def _end(self) -> None:
        self._preview.close()
        self._source.close()
        self._eof = True
        self._send_end()

    def _send_end(self) -> None:
        if not self._eof_sent:
            self._eof_sent = True
            self._send(Kind.EOF)

    def _show(self, source: DemandedSource, n: int) -> None:
        if not source.asked:
            return  # a move began meanwhile; whoever goes on will be asked again
        data = self._preview.take(n)
        if data:
            self._send(Kind.PREVIEW, data)
        elif data is None:
            source.ask_again()  # another reader was faster
        else:
            self._end()

    def _read_ahead(self, source: DemandedSource, n: int) -> None:
        read = self._preview.consumed(n)
        if self._given is not None:
            self._given.add(read)
        if not self._preview.shown:
            self._preview.forget()
            source.ask_again()

    def _frame(self, frame: Frame) -> None:
        if self._left and frame.kind in (Kind.CREDIT, Kind.PEEK):
            # of a shared pipe this is the guest's alone: it may have more than it asked for
            self._give_again(frame.number if isinstance(self._source, Source) else MAX_PAYLOAD)
            return
        if frame.kind is Kind.PEEK and not self._source.open:
            return  # asked before it heard of the end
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
        if self.closed:  # it did so before, too
            return
        self.closed = True
        self._preview.close()
        self._source.close()
        self._close_fd()
        self._on_closed()
