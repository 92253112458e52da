"""The terminal of a cell: a pty with the same number as at home."""

from __future__ import annotations

import fcntl
import os
import struct
import termios

from mig.cell.namespaces.spec import CellError
from mig.model import External

TIOCSPTLCK = 0x40045431
TIOCGPTN = 0x80045430
TTY_GROUP = 5  # gid of `tty`, as devpts gives it


def open_numbered(root: str, wanted: int) -> int:
    """Open a pty master in the cell whose slave is /dev/pts/``wanted``. Raises :class:`CellError` if that number is taken.

    The kernel allocates the lowest free number, so all lower ones are opened temporarily.
    """
    spare: list[int] = []
    try:
        while True:
            master = os.open(f"{root}/dev/pts/ptmx", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
            spare.append(master)
            fcntl.ioctl(master, TIOCSPTLCK, struct.pack("i", 0))
            (number,) = struct.unpack("i", fcntl.ioctl(master, TIOCGPTN, bytes(4)))
            if number == wanted:
                return spare.pop()
            if number > wanted:
                raise CellError("terminal", f"/dev/pts/{wanted} is taken in the cell")
    finally:
        for fd in spare:
            os.close(fd)


def open_any() -> tuple[int, int]:
    """Open a pty master with any free number, from inside the cell. Return the descriptor and the number."""
    master = os.open("/dev/pts/ptmx", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
    fcntl.ioctl(master, TIOCSPTLCK, struct.pack("i", 0))
    (number,) = struct.unpack("i", fcntl.ioctl(master, TIOCGPTN, bytes(4)))
    return master, number


def open_slave(root: str, index: int) -> int:
    """Open a pty slave without making it the controlling terminal."""
    return os.open(f"{root}/dev/pts/{index}", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)


def make(root: str, tty: External, uid: int) -> int:
    """Create the pty for ``tty``, owned by ``uid`` and with the modes and window size that it has at home. Return its master."""
    master = open_numbered(root, tty.index)
    os.chown(f"{root}/dev/pts/{tty.index}", uid, TTY_GROUP)
    if tty.termios:
        slave = open_slave(root, tty.index)
        termios.tcsetattr(slave, termios.TCSANOW, tty.termios)
        os.close(slave)
    if tty.winsize:
        fcntl.ioctl(master, termios.TIOCSWINSZ, tty.winsize)
    return master
