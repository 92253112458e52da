"""The user's real terminal at home: applies the guest's output and mode changes to it, and detects hangups."""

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
"""The maximum number of bytes removed from the terminal's input queue in order to push others back in front of them."""


class TerminalSink(Sink):
    """A sink that writes output already processed by the cell's terminal through home's terminal, without processing it twice.

    Only ONLCR matters. If home has it set, the carriage return before each newline is stripped, because home adds it again.
    """

    def write_some(self, data: bytes) -> int:
        """Do one non-blocking write, stripping the carriage returns that home's terminal will add."""
        if not get_modes(self.fd).adds_cr:
            return os.write(self.fd, data)
        if len(data) > 1 and data.endswith(b"\r"):
            data = data[:-1]  # its newline may stand right behind
        return stripped_length(data, os.write(self.fd, strip_cr(data)))


class Screen:
    """The output side and the settings of the user's terminal at home.

    ``fd`` is any descriptor of the terminal and remains the caller's. ``on_written()`` is called when there is space for more output,
    and ``on_hangup()`` once on a hangup. Raises ``OSError`` (``EIO``) if the terminal is already hung up.
    """

    def __init__(self, fd: int, on_written: Callable[[], None], on_hangup: Callable[[], None]) -> None:
        self.fd = open_terminal(fd)
        self.device = os.fstat(self.fd).st_rdev
        self._on_written, self._on_hangup = on_written, on_hangup
        self.sink = TerminalSink(os.dup(self.fd), lambda _: self._written(), self.hang_up)
        self.modes, self.size = get_modes(self.fd), get_winsize(self.fd)
        """The terminal's modes and window size, as both home and the cell last knew them."""
        self._late_modes: Modes | None = None
        self.hung_up = False

    def is_alive(self) -> bool:
        """Return whether the terminal still exists; if not, handle the hangup."""
        if not self.hung_up and is_hung_up(self.fd):
            self.hang_up()
        return not self.hung_up

    def hang_up(self) -> None:
        """Handle a hangup of the terminal; idempotent."""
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
        """Treat EIO in the block as a hangup, because every call on a hung-up terminal fails with it."""
        try:
            yield
        except OSError as e:
            if e.errno != errno.EIO:
                raise
            self.hang_up()

    # -- what others set -----------------------------------------------------------------------------------------------------------

    def new_modes(self) -> bool:
        """Refresh :attr:`modes`, and return whether a process at home (the shell, stty) has changed them."""
        then = self.modes
        if not self.hung_up and self._late_modes is None:
            with self._unless_hung_up():
                self.modes = get_modes(self.fd)
        return self.modes != then

    def new_size(self) -> bool:
        """Refresh :attr:`size`, and return whether the window size has changed."""
        then = self.size
        if not self.hung_up:
            with self._unless_hung_up():
                self.size = get_winsize(self.fd)
        return self.size != then

    def end_of_file(self) -> bytes:
        """Return the EOF character, or nothing if the terminal is not in canonical mode."""
        with self._unless_hung_up():
            if (modes := get_modes(self.fd)).canonical:
                return modes.eof
        return b""

    # -- what the guest sets and leaves --------------------------------------------------------------------------------------------

    def set(self, modes: Modes) -> None:
        """Apply the guest's new modes, in order with its output."""
        self._late_modes = modes
        # Newlines waiting to be written were processed, or not, by the modes before.  They come out right under less processing, not more.
        if not self.sink.pending or not modes.adds_cr:
            self.set_late_modes()

    def set_late_modes(self) -> None:
        """Apply now any modes that were deferred until buffered output is written."""
        modes, self._late_modes = self._late_modes, None
        if modes is not None and not self.hung_up:
            with self._unless_hung_up():
                self.modes = modes
                set_modes(self.fd, modes, extproc=has_extproc(self.fd))

    @property
    def guests_modes(self) -> Modes:
        """The modes that the guest set last, unless another process has changed them since."""
        return self._late_modes or self.modes

    def flush(self) -> None:
        """Discard the terminal's unread input, as the guest requested."""
        if not self.hung_up:
            with self._unless_hung_up():
                fcntl.ioctl(self.fd, TCFLSH, termios.TCIFLUSH)

    def give_back(self, unread: bytes) -> None:
        """Push input that the guest did not read back into the terminal's queue for the shell, ahead of anything typed since."""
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
