"""The home agent's end of the guest's terminal.

Home's line discipline stays the authority: it echoes, edits lines, makes signals out of Ctrl-C, for the guest as for the shell.  What
it has ready is read only while the guest is in the foreground and waits for input, so that type-ahead stays for whom it was typed.

A terminal cannot be looked into without reading it.  A guest that polls without ever waiting is therefore given a line, or what there is,
after a second (PEEK), unless another process of its job at home could have been meant (`guest | less`).  What it leaves unread comes back
(REST) when it stops or ends.  What stays racy: a guest that loses the terminal and runs on keeps an unread line; and such a line is in the
guest's hands while its host or the link may be lost.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable

from mig.channels import terminal_readers as readers
from mig.channels.base import DemandedSource, Link
from mig.channels.flow_control import Room
from mig.channels.frames import Frame, FrameError, Kind, number
from mig.channels.home_screen import Screen
from mig.channels.terminal_replay import TerminalPast, Typed
from mig.channels.tty_modes import (
    Modes,
)

WINDOW = 16 << 10
"""Bytes of output on their way to the terminal: what still appears after Ctrl-C."""
POLL = 0.1
"""Seconds between looks at who has the terminal, at its size and its modes (nobody tells: the agent is not of this session)."""


def _nothing(*_: object) -> None:
    """A callback that nobody asked for."""


class HomeTerminal:
    """The guest's terminal at home.

    ``fd``: any copy of a descriptor of the guest's for it; stays the caller's.  ``deputy``: pid of the guest at home.
    ``on_foreground(bool)``: the guest's process group got or lost the terminal; called for the first time by the first :meth:`attach`.
    ``on_hangup()``: the terminal is gone.  ``on_lost(error)``, ``on_differs(at, text)``: as for :func:`mig.channels.home_pipe.home_pipe`.
    Raises ``OSError`` (``EIO``) when the terminal is hung up already.
    """

    def __init__(
        self,
        fd: int,
        deputy: int,
        *,
        on_foreground: Callable[[bool], None] = _nothing,
        on_hangup: Callable[[], None] = _nothing,
        on_lost: Callable[[Exception], None] = _nothing,
        on_differs: Callable[[int, str], None] = _nothing,
    ) -> None:
        self._screen = Screen(fd, lambda: self._make_room(), self._hung_up)
        self._deputy = deputy
        self._on_foreground, self._on_hangup, self._on_lost = on_foreground, on_hangup, on_lost
        self._source = DemandedSource(os.dup(self._screen.fd), lambda: self._send(Kind.WANT), self._data, self._end)
        self._room = Room(WINDOW, lambda n: self._send(Kind.CREDIT, number(n)))
        self._link: Link | None = None
        self._next: list[socket.socket] = []
        self._over, self._held = True, False
        self._gone = asyncio.Event()
        self._heard = 0  # frames of modes from the present cell
        self._on_differs = on_differs
        self._past: TerminalPast | None = None
        self._guests: Modes | None = None  # the modes of a guest that repeats: home has those that it will set
        self._rewound = False
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self.foreground: bool | None = None
        """Whether the guest has the terminal; None before the first look."""

    # -- epochs ------------------------------------------------------------------------------------------------------------------

    def attach(self, sock: socket.socket) -> None:
        """The guest runs in a new cell, whose keeper is at the other end of ``sock``; undoes :meth:`hold`.

        Nothing passes before the connection of the cell before has said STOP.
        """
        self._next.append(sock)
        self._switch()

    def detach(self) -> None:
        """The guest runs nowhere, or in a cell that lacks this terminal, which was hung up before; :meth:`attach` takes over again."""
        self._source.pause()
        if self._link is not None:
            self._link.close()
            self._link = None
        self._over = True
        for s in self._next:
            s.close()
        self._next.clear()

    async def hold(self) -> None:
        """Pass no more input on; when it returns, all that was passed on has reached the keeper.  Raises ``ConnectionError``."""
        self._held = True
        self._source.pause()
        if self._link is not None:
            await self._link.request(Kind.STOP)

    def resume(self) -> None:
        """The move was given up: go on with the same cell."""
        self._held = False
        self._let_input()

    async def sync(self) -> None:
        """All that the guest wrote and set until now has reached the terminal, but for output that the user has stopped (Ctrl-S).

        To be awaited before the deputy stops (Ctrl-Z): then the shell takes the terminal and sets modes of its own.
        Raises ``ConnectionError``.
        """
        if self._link is not None and self._link.open:
            await self._link.request(Kind.SYNC)
        self._settle()
        self._screen.set_late_modes()

    async def finished(self) -> None:
        """The guest has ended: return when all that it wrote has reached the terminal."""
        if self._link is not None:
            await self._gone.wait()
        await self._screen.sink.flushed()
        self._screen.set_late_modes()

    def close(self) -> None:
        """Close everything, at once; idempotent.  The terminal's modes stay as the guest left them, as at home."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._link is not None:
            self._link.close()
            self._link = None
        for s in self._next:
            s.close()
        self._next.clear()
        self._source.close()
        self._screen.close()

    def _switch(self) -> None:
        if not self._over or not self._next:
            return
        if self._link is not None:
            self._link.close()
        self._over = self._held = False
        self._heard = 0
        self._gone.clear()
        self._link = Link(self._next.pop(0), self._frame, self._lost)
        self._link.start()
        if not self._screen.look():
            self._send(Kind.BROKEN)
            return
        self._room.open()
        self._make_room()
        if self._guests is None:
            self._tell_size(self._screen.new_size())
            self._tell_modes(self._screen.new_modes())
        if self._rewound:
            self._rewound, self.foreground = False, None  # the new cell knows what was at the mark
        self.check_foreground()
        self._let_input()
        if self._timer is None:
            self._timer = self._loop.call_later(POLL, self._look)

    def _lost(self, e: Exception) -> None:
        self._over = True
        self._source.pause()
        if not self._gone.is_set():
            self._gone.set()
            self._on_lost(e)
        self._switch()

    def _send(self, kind: Kind, payload: bytes = b"") -> None:
        if self._link is not None:
            self._link.send(kind, payload)

    # -- who has the terminal ------------------------------------------------------------------------------------------------------

    def check_foreground(self) -> bool:
        """Look now, call ``on_foreground`` on a change, and tell.

        To be called before a SIGCONT is sent on: a guest that reads before its cell knows would be stopped again (SIGTTIN).
        """
        now = readers.has_terminal(self._deputy, self._screen.device)
        if now != self.foreground:
            self.foreground = now
            if now:
                self._compare()
            self._let_input()
            self._on_foreground(now)
        return now

    def winsize_changed(self) -> None:
        """The deputy got SIGWINCH, which must not be sent on: the new size makes one in the cell."""
        self._compare_size()

    def _let_input(self) -> None:
        if not self._may_read():
            self._source.pause()
        elif self._past is not None and self._past.typed.left:
            self._source.pause()
            self._send(Kind.WANT)
        else:
            self._source.resume()

    def _may_read(self) -> bool:
        return bool(self.foreground) and not self._held and not self._screen.hung_up and self._link is not None and self._link.open

    def _look(self) -> None:
        self._timer = self._loop.call_later(POLL, self._look)
        if self._screen.look():
            if self.check_foreground():
                self._compare()
            self._compare_size()

    def _compare(self) -> None:
        """Somebody else at home may have set other modes.  In the background they are the shell's affair."""
        if self._guests is None and self._screen.new_modes():
            self._tell_modes(True)

    def _compare_size(self) -> None:
        if (self._past is None or not self._past.busy) and self._screen.new_size():
            self._tell_size(True)

    def _tell_modes(self, new: bool) -> None:
        if new and self._past is not None:  # else they are the guest's own, which it will set again by itself
            self._past.tell(Kind.TERMIOS, self._screen.guests_modes.pack())
        self._send(Kind.TERMIOS, self._screen.guests_modes.pack() + number(self._heard))

    def _tell_size(self, new: bool) -> None:
        if new and self._past is not None:
            self._past.tell(Kind.WINSIZE, self._screen.size)
        self._send(Kind.WINSIZE, self._screen.size)

    def _hung_up(self) -> None:
        self._source.close()
        self._send(Kind.BROKEN)
        self._on_hangup()

    # -- data ----------------------------------------------------------------------------------------------------------------------

    def _data(self, data: bytes) -> None:
        self._give(Kind.DATA, data, data)

    def _give(self, kind: Kind, text: bytes, payload: bytes = b"") -> None:
        """The guest gets what was typed and nobody has read yet."""
        if self._past is not None:
            self._past.typed.add(Typed(kind, text))
        self._settle()
        self._send(kind, payload)

    def _end(self) -> None:
        if self._screen.look() and (character := self._screen.end_of_file()):  # else VMIN is 0 and somebody else was faster
            self._give(Kind.EOF, character)

    def _make_room(self) -> None:
        self._room.make(self._screen.sink.pending, self._past.output.left if self._past is not None else 0)

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.DATA:
            self._over = False
            self._room.received(len(frame.payload))
            self._screen.sink.put(self._new(frame.payload) if self._past is not None else frame.payload)
        elif frame.kind in (Kind.CREDIT, Kind.PEEK) and self._past is not None and self._past.typed.left:
            self._give_again(self._past)
        elif frame.kind is Kind.CREDIT:
            if self.check_foreground():
                self._source.grant(frame.number)
        elif frame.kind is Kind.PEEK:
            if self.check_foreground() and self._source.asked:
                if readers.others_could_read(self._deputy, self._screen.device):
                    self._send(Kind.WANT)  # ask for longer
                else:
                    self._source.grant(frame.number)
        elif frame.kind is Kind.TERMIOS:
            self._heard += 1
            self._guest_sets(Modes.unpack(frame.payload))
        elif frame.kind is Kind.FLUSH:
            if self.check_foreground() and self._guests is None:
                self._screen.flush()
        elif frame.kind is Kind.REST:
            unread = self._past.unread(frame.payload) if self._past is not None else frame.payload
            if unread and self.check_foreground():
                self._screen.give_back(unread)
        elif frame.kind in (Kind.STOP, Kind.FIN):
            self._over = True
            if frame.kind is Kind.FIN:
                self._gone.set()
                self._ends()
            self._send(Kind.ACK, frame.payload)
            self._switch()
        else:
            raise FrameError(f"{frame.kind.name} from a terminal's cell")

    # -- from a mark -----------------------------------------------------------------------------------------------------------------

    def mark(self, number: int) -> None:
        """As :meth:`mig.channels.home_end.HomePipe.mark`."""
        if self._past is None:
            self._past = TerminalPast(self._on_differs)
        self._past.mark(number, self._guests or self._screen.guests_modes, self._screen.size)

    def forget(self, before: int) -> None:
        """As :meth:`mig.channels.home_end.HomePipe.forget`."""
        if self._past is not None:
            self._past.forget(before)
            if not self._past.needed:
                self._past = None

    def has(self, mark: int) -> bool:
        """As :meth:`mig.channels.home_end.HomePipe.has`."""
        return self._past is not None and self._past.has(mark)

    def rewind(self, to: int) -> None:
        """As :meth:`mig.channels.home_end.HomePipe.rewind`.  The terminal stays as its user sees it, until the guest does something new."""
        self.detach()
        if self._past is not None:
            modes, self._screen.size = self._past.rewind(to)
            self._guests = modes if self._past.repeats else None
        self._rewound = True

    def _new(self, data: bytes) -> bytes:
        """What of the guest's output is to be shown."""
        assert self._past is not None
        past = self._past
        data = past.output.write(data)
        for _, kind, payload in past.due():
            if kind is Kind.WINSIZE:
                self._screen.size = payload
                self._send(kind, payload)
            elif self._guests is not None:
                self._guests = Modes.unpack(payload)
                self._send(kind, payload + number(self._heard))
        if data or not past.repeats:
            self._settle()
        self._make_room()
        return data

    def _give_again(self, past: TerminalPast) -> None:
        """The guest waits for what it had been given before."""
        if self.check_foreground() and self._may_read():
            kind, text = past.typed.next()
            self._send(kind, text if kind is Kind.DATA else b"")
            if not past.repeats:
                self._settle()
            self._let_input()

    def _guest_sets(self, modes: Modes) -> None:
        past = self._past
        if self._guests is None or past is None:
            if past is not None:
                past.modes.add(modes)
            self._set(modes)
            return
        self._guests = modes
        if past.modes.left:
            past.modes.next()
        if not past.repeats:
            self._settle()

    def _settle(self) -> None:
        """The guest has come to where it was, or does something new: its modes are the terminal's again."""
        modes, self._guests = self._guests, None
        if modes is not None:
            self._set(modes)
            self._compare_size()
        if self._past is not None:
            self._past.modes.drop()
            if not self._past.needed:
                self._past = None

    def _ends(self) -> None:
        if self._past is not None and self._past.output.left:
            self._past.output.differs("it writes less")
        self._settle()

    def _set(self, modes: Modes) -> None:
        if self.check_foreground():  # else the shell has the terminal by now
            self._screen.set(modes)
