"""The home agent's end of a pipe that the guest writes."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable

from mig.channels.base import WINDOW, HangupWatch, Link, Sink, reopen
from mig.channels.flow_control import Room
from mig.channels.frames import Frame, FrameError, Kind, number
from mig.channels.home_end import HomePipe, stand_in
from mig.channels.output_dedup import Delivered


class HomeOutput(HomePipe):
    """A pipe that the guest writes: cell → home's descriptor.

    ``on_differs(at, text)``: what the guest repeats after a rewind is not what was delivered, from ``at`` bytes after the mark on.
    """

    def __init__(
        self, fd: int, on_closed: Callable[[], None], on_lost: Callable[[Exception], None], on_differs: Callable[[int, str], None]
    ) -> None:
        super().__init__(fd, on_closed, on_lost)
        self._next: list[socket.socket] = []
        self._over = True  # the current connection brings nothing more, as far as we know
        self._room = Room(WINDOW, lambda n: self._send(Kind.CREDIT, number(n)))
        self._on_differs = on_differs
        self._delivered: Delivered | None = None
        self._ended = False  # the guest had closed it, which its reader has seen
        self._sink: Sink | None = None
        self._watch: HangupWatch | None = None
        try:
            own = reopen(fd, os.O_WRONLY)
        except OSError as e:
            if e.errno != errno.ENXIO:  # no reader any more
                raise
            self.closed = True
        else:
            self._sink = Sink(own, lambda _: self._make_room(), self._broken)
            self._watch = HangupWatch(own, self._broken)

    @property
    def idle(self) -> bool:
        """As :attr:`HomePipe.idle`."""
        return not self._left and (self._sink is None or not self._sink.pending)

    def attach(self, sock: socket.socket) -> None:
        """As :meth:`HomePipe.attach`; frames of ``sock`` wait until the connection before has said STOP."""
        self._next.append(sock)
        self._switch()

    def detach(self) -> None:
        """As :meth:`HomePipe.detach`."""
        super().detach()
        self._over = True
        for sock in self._next:
            sock.close()
        self._next.clear()

    async def finished(self) -> None:
        """As :meth:`HomePipe.finished`."""
        if self._link is not None:
            await self._gone.wait()
        if self._sink is not None:
            await self._sink.flushed()

    def close(self) -> None:
        """As :meth:`HomePipe.close`."""
        super().close()
        if self._watch is not None:
            self._watch.close()
        if self._sink is not None:
            self._sink.close()

    # -- marks -----------------------------------------------------------------------------------------------------------------

    def mark(self, number: int) -> None:
        """As :meth:`HomePipe.mark`."""
        if self._delivered is None:
            self._delivered = Delivered(self._on_differs)
        self._delivered.mark(number)

    def forget(self, before: int) -> None:
        """As :meth:`HomePipe.forget`."""
        if self._delivered is not None:
            self._delivered.forget(before)
            self._forget_all()

    def _forget_all(self) -> None:
        if self._delivered is not None and not self._delivered.needed:
            self._delivered = None

    def has(self, mark: int) -> bool:
        """As :meth:`HomePipe.has`."""
        return self._delivered is not None and self._delivered.has(mark)

    def rewind(self, to: int) -> None:
        """As :meth:`HomePipe.rewind`."""
        self.detach()
        if self._delivered is not None:
            self._delivered.rewind(to)
        if self.fd < 0:
            self.fd = stand_in("w")

    @property
    def _left(self) -> int:
        """Bytes that the guest has still to repeat."""
        return self._delivered.left if self._delivered is not None else 0

    def _says_all(self) -> None:
        """The guest will write no more here."""
        if self._left and self._delivered is not None:
            self._delivered.differs("it writes less")

    # -- the cell's connection -------------------------------------------------------------------------------------------------

    def _go_on(self) -> None:
        """Let the guest write on, or know that nobody reads it any more: not before it has repeated what somebody has read."""
        if self.closed and not self._ended and not self._left:
            self._send(Kind.BROKEN)
        else:
            self._make_room()

    def _make_room(self) -> None:
        self._room.make(self._sink.pending if self._sink is not None else 0, self._left)

    def _switch(self) -> None:
        if not self._over or not self._next:
            return
        if self._link is not None:
            self._link.close()
        self._over = False
        self._gone.clear()
        self._link = Link(self._next.pop(0), self._frame, self._lost)
        self._link.start()
        self._room.open()
        self._go_on()

    def _lost(self, e: Exception) -> None:
        self._over = True
        super()._lost(e)
        self._switch()

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.DATA:
            self._over = False
            self._data(frame.payload)
        elif frame.kind is Kind.EOF:
            self._over = True
            self._gone.set()
            self._says_all()
            self._all_closed()
        elif frame.kind in (Kind.STOP, Kind.FIN):
            self._over = True
            if frame.kind is Kind.FIN:
                self._gone.set()
                self._says_all()
            self._send(Kind.ACK, frame.payload)
            self._switch()
        else:
            raise FrameError(f"{frame.kind.name} from the writer of a pipe")

    def _data(self, data: bytes) -> None:
        self._room.received(len(data))
        repeats = False
        if (delivered := self._delivered) is not None:
            repeats = delivered.left > 0
            data = delivered.write(data)
            if data and self._ended:
                delivered.differs("it writes more than before it closed this", delivered.at - len(data))
                self._ended, repeats = False, True  # and nobody is there to read it
        if data and self._sink is not None and not self.closed:
            self._sink.put(data)
        if repeats:
            self._go_on()
            self._forget_all()

    def _all_closed(self) -> None:
        """The guest's last writer is gone: the reader at home sees the end after what is still in memory."""
        if self.closed:
            return
        self.closed = self._ended = True
        if self._watch is not None:
            self._watch.close()
        if self._sink is not None:
            self._sink.close_when_flushed()
        self._close_fd()
        self._on_closed()

    def _broken(self) -> None:
        """Home's last reader is gone."""
        if self.closed:
            return
        self.closed = True
        if self._watch is not None:
            self._watch.close()
        if self._sink is not None:
            self._sink.close()
        self._go_on()
