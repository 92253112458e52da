"""The terminal settings that are exchanged between home and the cell, and the ioctls of a pseudoterminal's master."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import termios
from dataclasses import dataclass, replace

from mig.channels.base import reopen
from mig.channels.frames import Frame, FrameError, Kind
from mig.kernel.tty_devices import DEV_TTY, device_of, pts_index

TCGETS, TCSETS, TCFLSH = 0x5401, 0x5402, 0x540B
TIOCPKT, TIOCGPTPEER = 0x5420, 0x5441
PKT_DATA, PKT_FLUSHREAD, PKT_IOCTL = 0x00, 0x01, 0x40
"""First byte of a read from a master in packet mode; others (output stopped, started, flushed) concern nobody here."""
EXTPROC = 0o200000
"""c_lflag: echo, editing and signals are done elsewhere (by home's line discipline).  The kernel then takes a single VEOF character as the
end of file, and reports every change of the modes to the master."""
_TERMIOS = struct.Struct("<4IB19s")  # the kernel's struct termios of x86-64, arm64 and most others
_WIRE = struct.Struct("<3IB19s")


@dataclass(frozen=True)
class Modes:
    """A struct termios without c_cflag, which describes a serial line that only one side has, and without EXTPROC, which the keeper
    controls.
    """

    iflag: int
    oflag: int
    lflag: int
    line: int
    cc: bytes

    @staticmethod
    def unpack(b: bytes) -> Modes:
        """Decode modes from a frame's payload; raise :class:`FrameError` on a wrong length."""
        if len(b) != _WIRE.size:
            raise FrameError(f"{len(b)} bytes of terminal modes")
        return Modes(*_WIRE.unpack(b))

    @staticmethod
    def unpack_from_home(b: bytes) -> tuple[Modes, int | None]:
        """Decode a payload from home: the modes, and how many of the guest's changes home had received (None if it does not say)."""
        modes, heard = b[: _WIRE.size], b[_WIRE.size :]
        return Modes.unpack(modes), Frame(Kind.TERMIOS, heard).number if heard else None

    def pack(self) -> bytes:
        """Encode the modes as a frame's payload."""
        return _WIRE.pack(self.iflag, self.oflag, self.lflag, self.line, self.cc)

    @property
    def canonical(self) -> bool:
        """Whether the terminal is in canonical (line-by-line) mode."""
        return bool(self.lflag & termios.ICANON)

    @property
    def adds_cr(self) -> bool:
        """Whether output processing turns a newline into a carriage return and a newline."""
        return bool(self.oflag & termios.OPOST and self.oflag & termios.ONLCR)

    @property
    def eof(self) -> bytes:
        """The end-of-file character."""
        return self.cc[termios.VEOF : termios.VEOF + 1]


def get_modes(fd: int) -> Modes:
    """The modes of a terminal, or of the slave of a master."""
    iflag, oflag, _, lflag, line, cc = _TERMIOS.unpack(fcntl.ioctl(fd, TCGETS, bytes(_TERMIOS.size)))
    return Modes(iflag, oflag, lflag & ~EXTPROC, line, cc)


def set_modes(fd: int, modes: Modes, *, extproc: bool) -> None:
    """Set the modes of a terminal, or of the slave of a master, at once; the rest of its settings stays."""
    _, _, cflag, _, _, _ = _TERMIOS.unpack(fcntl.ioctl(fd, TCGETS, bytes(_TERMIOS.size)))
    lflag = modes.lflag | (EXTPROC if extproc else 0)
    fcntl.ioctl(fd, TCSETS, _TERMIOS.pack(modes.iflag, modes.oflag, cflag, lflag, modes.line, modes.cc))


def has_extproc(fd: int) -> bool:
    """Whether EXTPROC is set."""
    return bool(_TERMIOS.unpack(fcntl.ioctl(fd, TCGETS, bytes(_TERMIOS.size)))[3] & EXTPROC)


def without_echo(modes: Modes) -> Modes:
    """Return ``modes`` with echo turned off."""
    return replace(modes, lflag=modes.lflag & ~(termios.ECHO | termios.ECHONL))


def get_winsize(fd: int) -> bytes:
    """Return the terminal's struct winsize."""
    return fcntl.ioctl(fd, termios.TIOCGWINSZ, bytes(8))


def open_terminal(fd: int) -> int:
    """Open a new, non-blocking description of the terminal behind ``fd``, resolving the per-process alias /dev/tty.

    Raises ``OSError``: ``EIO`` if the terminal was hung up, ``ENOENT`` for a pseudoterminal of another mount namespace.
    """
    if os.fstat(fd).st_rdev != DEV_TTY:
        return reopen(fd, os.O_RDWR)
    return os.open(f"/dev/pts/{pts_index(device_of(fd))}", os.O_RDWR | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)


def unread(fd: int) -> int:
    """Bytes that a read would find in a pipe or a slave."""
    n: int = struct.unpack("i", fcntl.ioctl(fd, termios.FIONREAD, bytes(4)))[0]
    return n


def all_unread(slave: int) -> int:
    """Return the readable bytes in a slave, including everything written to its master so far.

    A kernel worker moves that data to the slave's queue, which on a busy machine can take longer than a whole move. FIONREAD does not
    wait for the worker, but a poll that would find nothing does.
    """
    poll = select.poll()
    poll.register(slave, select.POLLIN)
    poll.poll(0)
    return unread(slave)


def packet_mode(master: int) -> None:
    """Put ``master`` in packet mode, in which each read starts with a status byte."""
    fcntl.ioctl(master, TIOCPKT, struct.pack("i", 1))


def open_slave(master: int) -> int:
    """Open the slave of ``master``, non-blocking and with O_NOCTTY. No path is used, because it may be in another mount namespace."""
    return fcntl.ioctl(master, TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)


def strip_cr(data: bytes) -> bytes:
    """Undo ONLCR by removing one carriage return before each newline."""
    return data.replace(b"\r\n", b"\n")


def stripped_length(data: bytes, written: int) -> int:
    """How many bytes of ``data`` the first ``written`` bytes of ``strip_cr(data)`` stand for."""
    if written == len(data):
        return written
    at = 0
    for _ in range(written):
        at += 2 if data.startswith(b"\r\n", at) else 1
    return at
