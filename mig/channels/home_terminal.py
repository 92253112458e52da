"""The home agent's end of the guest's terminal.

Home's line discipline stays in charge: it echoes, edits lines and turns Ctrl-C into a signal, for the guest as for the shell. Input is
read only while the guest is in the foreground and waits for it, so that type-ahead reaches the program for which it was typed.

Terminal input cannot be peeked at. A guest that polls without ever blocking therefore gets a line, or whatever is available, after a
second (PEEK), unless the input could be meant for another process of its job at home (`guest | less`). Unread input comes back (REST)
when the guest stops or exits. Two races remain: a guest that loses the terminal but continues to run keeps an unread line, and such a
line is lost if the host or the link fails.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable

from mig.channels import terminal_readers as readers
from mig.channels.base import DemandedSource
from mig.channels.flow_control import CreditWindow
from mig.channels.frames import Frame, FrameError, Kind, number
from mig.channels.home_screen import Screen
from mig.channels.link import Link
from mig.channels.terminal_replay import TerminalReplay, Typed
from mig.channels.tty_modes import (
    Modes,
)

WINDOW = 16 << 10
"""Bytes of output that may be in flight to the terminal, and so can still appear after Ctrl-C."""
POLL = 0.1
"""Seconds between polls of the terminal's foreground group, size and modes. The agent is outside the session, so it is not notified."""


def _nothing(*_: object) -> None:
    """Do nothing; the default callback."""


class HomeTerminal:
    """The home agent's end of the guest's terminal.

    ``fd`` is a copy of any of the guest's descriptors for the terminal, and remains the caller's. ``deputy`` is the guest's PID at home.
    ``on_foreground(bool)`` is called when the guest's process group gains or loses the terminal, first by the first :meth:`attach`.
    ``on_hangup()`` is called on a hangup. For ``on_lost`` and ``on_differs``, see :func:`mig.channels.home_pipe.home_pipe`. Raises
    ``OSError`` (``EIO``) if the terminal is already hung up.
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
        self._screen = Screen(fd, lambda: self._grant_credit(), self._hung_up)
        self._deputy = deputy
        self._on_foreground, self._on_hangup, self._on_lost = on_foreground, on_hangup, on_lost
        self._source = DemandedSource(os.dup(self._screen.fd), lambda: self._send(Kind.WANT), self._data, self._end)
        self._window = CreditWindow(WINDOW, lambda n: self._send(Kind.CREDIT, number(n)))
        self._link: Link | None = None
        self._next: list[socket.socket] = []
        self._over, self._held = True, False
        self._gone = asyncio.Event()
        self._modes_received = 0  # frames of modes from the present cell
        self._on_differs = on_differs
        self._replay: TerminalReplay | None = None
        self._replay_modes: Modes | None = None  # a replaying guest's modes; the real terminal already has later ones
        self._rewound = False
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self.foreground: bool | None = None
        """Whether the guest is in the terminal's foreground; None before the first check."""

    # -- epochs ------------------------------------------------------------------------------------------------------------------

    def attach(self, sock: socket.socket) -> None:
        """Connect the terminal to the guest's new cell, whose keeper is at the other end of ``sock``. Undoes :meth:`hold`.

        No data flows until the previous cell's connection has sent STOP.
        """
        self._next.append(sock)
        self._switch()

    @property
    def fd(self) -> int:
        """Our descriptor of the terminal; -1 once it is closed."""
        return self._screen.fd

    def set_deputy(self, pid: int) -> None:
        """Judge by this process from now on whether the guest has the terminal."""
        self._deputy = pid

    def detach(self) -> None:
        """Close all connections, because the guest runs nowhere or in a cell without this hung-up terminal. See :meth:`attach`."""
        self._source.pause()
        if self._link is not None:
            self._link.close()
            self._link = None
        self._over = True
        for s in self._next:
            s.close()
        self._next.clear()

    async def hold(self) -> None:
        """Stop forwarding input, and wait until all forwarded input has reached the keeper. Raises ``ConnectionError``."""
        self._held = True
        self._source.pause()
        if self._link is not None:
            await self._link.request(Kind.STOP)

    def resume(self) -> None:
        """Resume forwarding to the same cell after an aborted move."""
        self._held = False
        self._let_input()

    async def sync(self) -> None:
        """Wait until the guest's output and mode changes so far have reached the terminal, except output stopped by Ctrl-S.

        Await this before the deputy stops (Ctrl-Z), because the shell then takes the terminal and sets its own modes. Raises
        ``ConnectionError``.
        """
        if self._link is not None and self._link.open:
            await self._link.request(Kind.SYNC)
        self._settle()
        self._screen.set_late_modes()

    async def finished(self) -> None:
        """Wait until all output of the exited guest has reached the terminal."""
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
        self._modes_received = 0
        self._gone.clear()
        self._link = Link(self._next.pop(0), self._frame, self._lost)
        self._link.start()
        if not self._screen.is_alive():
            self._send(Kind.BROKEN)
            return
        self._window.open()
        self._grant_credit()
        if self._replay_modes is None:
            self._send_size(self._screen.new_size())
            self._send_modes(self._screen.new_modes())
        if self._rewound:
            self._rewound, self.foreground = False, None  # the new cell knows what was at the mark
        self.check_foreground()
        self._let_input()
        if self._timer is None:
            self._timer = self._loop.call_later(POLL, self._poll)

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
        """Return whether the guest is in the foreground now, and call ``on_foreground`` if that has changed.

        Call this before forwarding a SIGCONT: a guest that reads before its cell knows would be stopped again by SIGTTIN.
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
        """Forward the new window size after the deputy got SIGWINCH. The signal itself is not forwarded: the cell's pty raises one."""
        self._compare_size()

    def _let_input(self) -> None:
        if not self._may_read():
            self._source.pause()
        elif self._replay is not None and self._replay.typed.left:
            self._source.pause()
            self._send(Kind.WANT)
        else:
            self._source.resume()

    def _may_read(self) -> bool:
        return bool(self.foreground) and not self._held and not self._screen.hung_up and self._link is not None and self._link.open

    def _poll(self) -> None:
        self._timer = self._loop.call_later(POLL, self._poll)
        if self._screen.is_alive():
            if self.check_foreground():
                self._compare()
            self._compare_size()

    def _compare(self) -> None:
        """Forward mode changes that another process at home has made. Called only in the foreground; otherwise the modes are the
        shell's.
        """
        if self._replay_modes is None and self._screen.new_modes():
            self._send_modes(True)

    def _compare_size(self) -> None:
        if (self._replay is None or not self._replay.busy) and self._screen.new_size():
            self._send_size(True)

    def _send_modes(self, new: bool) -> None:
        if new and self._replay is not None:  # else they are the guest's own, which it will set again by itself
            self._replay.record(Kind.TERMIOS, self._screen.guests_modes.pack())
        self._send(Kind.TERMIOS, self._screen.guests_modes.pack() + number(self._modes_received))

    def _send_size(self, new: bool) -> None:
        if new and self._replay is not None:
            self._replay.record(Kind.WINSIZE, self._screen.size)
        self._send(Kind.WINSIZE, self._screen.size)

    def _hung_up(self) -> None:
        self._source.close()
        self._send(Kind.BROKEN)
        self._on_hangup()

    # -- data ----------------------------------------------------------------------------------------------------------------------

    def _data(self, data: bytes) -> None:
        self._give(Kind.DATA, data, data)

    def _give(self, kind: Kind, text: bytes, payload: bytes = b"") -> None:
        """Send newly typed input to the guest, and log it for replay."""
        if self._replay is not None:
            self._replay.typed.add(Typed(kind, text))
        self._settle()
        self._send(kind, payload)

    def _end(self) -> None:
        if self._screen.is_alive() and (character := self._screen.end_of_file()):  # else VMIN is 0 and somebody else was faster
            self._give(Kind.EOF, character)

    def _grant_credit(self) -> None:
        self._window.replenish(self._screen.sink.pending, self._replay.output.left if self._replay is not None else 0)

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.DATA:
            self._over = False
            self._window.received(len(frame.payload))
            self._screen.sink.put(self._new(frame.payload) if self._replay is not None else frame.payload)
        elif frame.kind in (Kind.CREDIT, Kind.PEEK) and self._replay is not None and self._replay.typed.left:
            self._replay_input(self._replay)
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
            self._modes_received += 1
            self._guest_sets(Modes.unpack(frame.payload))
        elif frame.kind is Kind.FLUSH:
            if self.check_foreground() and self._replay_modes is None:
                self._screen.flush()
        elif frame.kind is Kind.REST:
            unread = self._replay.unread(frame.payload) if self._replay is not None else frame.payload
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
        """Set checkpoint mark ``number``, recording the terminal's modes and size. The guest must be frozen and drained."""
        if self._replay is None:
            self._replay = TerminalReplay(self._on_differs)
        self._replay.mark(number, self._replay_modes or self._screen.guests_modes, self._screen.size)

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks below ``before``; -1 discards all."""
        if self._replay is not None:
            self._replay.forget(before)
            if not self._replay.needed:
                self._replay = None

    def has(self, mark: int) -> bool:
        """Return whether the terminal can be rewound to this checkpoint mark."""
        return self._replay is not None and self._replay.has(mark)

    def rewind(self, to: int) -> None:
        """Prepare to replay from checkpoint mark ``to``. The user's terminal stays unchanged until the guest does something new."""
        self.detach()
        if self._replay is not None:
            modes, self._screen.size = self._replay.rewind(to)
            self._replay_modes = modes if self._replay.replaying else None
        self._rewound = True

    def _new(self, data: bytes) -> bytes:
        """Return the part of the guest's output that is not a repeat, and replay the size and mode changes that are due."""
        assert self._replay is not None
        replay = self._replay
        data = replay.output.write(data)
        for _, kind, payload in replay.due():
            if kind is Kind.WINSIZE:
                self._screen.size = payload
                self._send(kind, payload)
            elif self._replay_modes is not None:
                self._replay_modes = Modes.unpack(payload)
                self._send(kind, payload + number(self._modes_received))
        if data or not replay.replaying:
            self._settle()
        self._grant_credit()
        return data

    def _replay_input(self, replay: TerminalReplay) -> None:
        """Replay the next piece of input, for which the restarted guest waits."""
        if self.check_foreground() and self._may_read():
            kind, text = replay.typed.next()
            self._send(kind, text if kind is Kind.DATA else b"")
            if not replay.replaying:
                self._settle()
            self._let_input()

    def _guest_sets(self, modes: Modes) -> None:
        replay = self._replay
        if self._replay_modes is None or replay is None:
            if replay is not None:
                replay.modes.add(modes)
            self._set(modes)
            return
        self._replay_modes = modes
        if replay.modes.left:
            replay.modes.next()
        if not replay.replaying:
            self._settle()

    def _settle(self) -> None:
        """Apply the guest's modes to the real terminal again, because its replay has caught up or diverged."""
        modes, self._replay_modes = self._replay_modes, None
        if modes is not None:
            self._set(modes)
            self._compare_size()
        if self._replay is not None:
            self._replay.modes.drop()
            if not self._replay.needed:
                self._replay = None

    def _ends(self) -> None:
        if self._replay is not None and self._replay.output.left:
            self._replay.output.differs("it writes less")
        self._settle()

    def _set(self, modes: Modes) -> None:
        if self.check_foreground():  # else the shell has the terminal by now
            self._screen.set(modes)
