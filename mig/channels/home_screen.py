"""Home's terminal of a guest, as its user sees it: what the guest writes and sets, whether it is still there."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import termios
from collections.abc import Callable, Iterator

from mig.channels.base import Sink
from mig.channels.terminal_readers import is_hung_up
from mig.channels.tty_modes import (
    TCFLSH,
    Modes,
    get_modes,
    get_winsize,
    has_extproc,
    open_terminal,
    set_modes,
    strip_cr,
    stripped_length,
    without_echo,
)

_MOST = 16 << 10
"""Bytes that are taken out of the terminal to put others before them."""


class TerminalSink(Sink):
    """Writes bytes that one terminal (the cell's) has processed already through another (home's), so that they come out as given.

    Only ONLCR matters.  Where home has it on, the carriage return before each newline is left to home.
    """

    def write_some(self, data: bytes) -> int:
        """As :meth:`Sink.write_some`."""
        if not get_modes(self.fd).adds_cr:
            return os.write(self.fd, data)
        if len(data) > 1 and data.endswith(b"\r"):
            data = data[:-1]  # its newline may stand right behind
        return stripped_length(data, os.write(self.fd, strip_cr(data)))


class Screen:
    """``fd``: any descriptor of the terminal, which stays the caller's.  ``on_written()``: there is room for more output.  ``on_hangup()``:
    called once, when the terminal is gone.  Raises ``OSError`` (``EIO``) when it is gone already."""

    def __init__(self, fd: int, on_written: Callable[[], None], on_hangup: Callable[[], None]) -> None:
        self.fd = open_terminal(fd)
        self.device = os.fstat(self.fd).st_rdev
        self._on_written, self._on_hangup = on_written, on_hangup
        self.sink = TerminalSink(os.dup(self.fd), lambda _: self._written(), self.hang_up)
        self.modes, self.size = get_modes(self.fd), get_winsize(self.fd)
        """As both sides know them."""
        self._late_modes: Modes | None = None
        self.hung_up = False

    def look(self) -> bool:
        """Whether the terminal is still there; else it is hung up now."""
        if not self.hung_up and is_hung_up(self.fd):
            self.hang_up()
        return not self.hung_up

    def hang_up(self) -> None:
        """The terminal is gone; idempotent."""
        if not self.hung_up:
            self.hung_up = True
            self.sink.close()
            self._on_hangup()

    def close(self) -> None:
        """Close everything, at once; idempotent.  The modes stay as they are."""
        self.sink.close()
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    @contextlib.contextmanager
    def _unless_hung_up(self) -> Iterator[None]:
        """Every call on a terminal that is gone gives EIO."""
        try:
            yield
        except OSError as e:
            if e.errno != errno.EIO:
                raise
            self.hang_up()

    # -- what others set -----------------------------------------------------------------------------------------------------------

    def new_modes(self) -> bool:
        """Somebody at home (the shell, stty) has set other modes than the guest: :attr:`modes` has them now."""
        then = self.modes
        if not self.hung_up and self._late_modes is None:
            with self._unless_hung_up():
                self.modes = get_modes(self.fd)
        return self.modes != then

    def new_size(self) -> bool:
        """The window has another size: :attr:`size` has it now."""
        then = self.size
        if not self.hung_up:
            with self._unless_hung_up():
                self.size = get_winsize(self.fd)
        return self.size != then

    def end_of_file(self) -> bytes:
        """The character that ends the input; empty: there is none, as input does not come by lines."""
        with self._unless_hung_up():
            if (modes := get_modes(self.fd)).canonical:
                return modes.eof
        return b""

    # -- what the guest sets and leaves --------------------------------------------------------------------------------------------

    def set(self, modes: Modes) -> None:
        """The guest changed the modes, after what it wrote before and before what it writes next."""
        self._late_modes = modes
        # Newlines waiting to be written were processed, or not, by the modes before.  They come out right under less processing, not more.
        if not self.sink.pending or not modes.adds_cr:
            self.set_late_modes()

    def set_late_modes(self) -> None:
        """Set now what waits for output."""
        modes, self._late_modes = self._late_modes, None
        if modes is not None and not self.hung_up:
            with self._unless_hung_up():
                self.modes = modes
                set_modes(self.fd, modes, extproc=has_extproc(self.fd))

    @property
    def guests_modes(self) -> Modes:
        """Those that the guest has set last, as far as nobody else did."""
        return self._late_modes or self.modes

    def flush(self) -> None:
        """The guest threw away what was typed and not read."""
        if not self.hung_up:
            with self._unless_hung_up():
                fcntl.ioctl(self.fd, TCFLSH, termios.TCIFLUSH)

    def give_back(self, unread: bytes) -> None:
        """The guest did not read this: it goes back into the terminal's queue, before what was typed since, for the shell."""
        if not self.hung_up:
            with self._unless_hung_up():
                self._give_back(unread)

    def _give_back(self, unread: bytes) -> None:
        self.set_late_modes()
        modes = get_modes(self.fd)
        set_modes(self.fd, without_echo(modes), extproc=has_extproc(self.fd))  # it was echoed once
        try:
            while len(unread) < _MOST and (data := os.read(self.fd, _MOST)):
                unread += data
        except BlockingIOError:
            pass  # all taken
        try:
            for byte in unread:
                fcntl.ioctl(self.fd, termios.TIOCSTI, bytes((byte,)))
        except PermissionError:
            pass  # an agent without CAP_SYS_ADMIN: what was typed ahead is lost
        set_modes(self.fd, modes, extproc=has_extproc(self.fd))

    def _written(self) -> None:
        self._on_written()
        if not self.sink.pending:
            self.set_late_modes()
