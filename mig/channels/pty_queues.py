"""Save and restore the unread data in both queues of a pseudoterminal, while all its users are frozen.

The data is put back through the line discipline, which must not process it a second time: no echo, no signals, no newline translation.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import select
import struct
import termios
from collections.abc import Iterator
from typing import Any

from mig import timeouts
from mig.channels.tty_modes import TIOCPKT, all_unread, open_slave

TIOCGPKT, TIOCGPTLCK = 0x80045438, 0x80045439
MOST = 1 << 16
"""Bytes of one read; the kernel gives less."""
PIECE = 1024
"""Bytes that are written to the slave's queue before their arrival is waited for; the kernel's echo holds 4 KiB."""


def flag(master: int, request: int) -> bool:
    """Query a flag of a master: ``TIOCGPKT`` for packet mode, ``TIOCGPTLCK`` for a slave that is still locked."""
    return bool(struct.unpack("i", fcntl.ioctl(master, request, bytes(4)))[0])


def is_hung_up(master: int) -> bool:
    """Return whether the slave has been open, and is closed now."""
    poll = select.poll()
    poll.register(master, select.POLLHUP)
    return bool(poll.poll(0))


def take(master: int) -> tuple[bytes, bytes]:
    """Remove and return all unread data, as (to the slave, to the master).

    In canonical mode the first is encoded as it would be typed: an EOF is a VEOF character, and a literal one is preceded by VLNEXT.
    This opens and closes the slave, so a master whose slave was never open is hung up afterwards.
    """
    with _without_packets(master):
        return b"" if flag(master, TIOCGPTLCK) else _to_slave(master), _to_master(master)


def put_back(master: int, to_slave: bytes, to_master: bytes) -> None:
    """Refill the empty queues with what :func:`take` returned. Raises ``OSError`` if the data does not fit."""
    if not (to_slave or to_master):
        return
    modes = termios.tcgetattr(master)
    with _without_packets(master), contextlib.closing(os.fdopen(open_slave(master), "r+b", buffering=0)) as slave:
        try:
            termios.tcsetattr(master, termios.TCSANOW, _transparent(modes))
            _fill_slave(master, to_slave, modes)
            left = memoryview(to_master)
            while left:
                left = left[slave.write(left) or _refuse() :]
        finally:
            termios.tcsetattr(master, termios.TCSANOW, modes)


@contextlib.contextmanager
def _without_packets(master: int) -> Iterator[None]:
    packets = flag(master, TIOCGPKT)
    if packets:
        fcntl.ioctl(master, TIOCPKT, struct.pack("i", 0))
    try:
        yield
    finally:
        if packets:
            fcntl.ioctl(master, TIOCPKT, struct.pack("i", 1))


def _ready(fd: int, timeout_ms: int = 0) -> bool:
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return any(events & select.POLLIN for _, events in poll.poll(timeout_ms))


def _to_master(master: int) -> bytes:
    # O_NONBLOCK cannot be set here, because the guest shares this open file description.
    data = b""
    while _ready(master):
        try:
            data += os.read(master, MOST)
        except OSError as e:
            if e.errno != errno.EIO:
                raise
            break  # all was read, and the other side is closed
    return data


def _to_slave(master: int) -> bytes:
    modes = termios.tcgetattr(master)
    keys, by_lines = Keys(modes), bool(modes[3] & termios.ICANON)
    slave, data = open_slave(master), b""
    try:
        if by_lines:
            with contextlib.suppress(BlockingIOError):
                while True:
                    line = os.read(slave, MOST)
                    data += keys.typed(line) + (b"" if line and line[-1:] in keys.line_ends else keys.end)
            raw = [*modes]
            raw[3] &= ~termios.ICANON
            termios.tcsetattr(slave, termios.TCSANOW, raw)  # a line that is not complete can be read only so
        while n := all_unread(slave):
            rest = os.read(slave, n)
            data += keys.typed(rest) if by_lines else rest
    finally:
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        os.close(slave)
    return data


class Keys:
    """The special characters of canonical mode, from ``modes`` as termios.tcgetattr returns them."""

    def __init__(self, modes: list[Any]) -> None:
        cc = modes[6]
        self.end, self.line_ends = cc[termios.VEOF], (b"\n", cc[termios.VEOL], cc[termios.VEOL2])
        self.next = cc[termios.VLNEXT] if modes[3] & termios.IEXTEN else b"\0"

    def typed(self, text: bytes) -> bytes:
        """Escape ``text`` so that the line discipline takes it literally."""
        if self.next == b"\0":
            return text
        return text.replace(self.next, self.next * 2).replace(self.end, self.next + self.end)

    def taken(self, typed: bytes) -> int:
        """Return how many characters of ``typed`` will be echoed. ``typed`` may end between a VLNEXT and the character that it escapes."""
        plain = typed if self.next == b"\0" else typed.replace(self.next * 2, b"-").replace(self.next + self.end, b"-")
        return len(plain) - sum(plain.count(key) for key in {self.end, self.next} - {b"\0"})


def _transparent(modes: list[Any]) -> list[Any]:
    """Return modes under which bytes pass unchanged, line boundaries are preserved, and each received byte is echoed."""
    _, _, cflag, lflag, ispeed, ospeed, cc = modes
    kept = (termios.VEOF, termios.VEOL, termios.VEOL2, termios.VLNEXT, termios.VMIN, termios.VTIME)
    off = [c if i in kept else b"\0" for i, c in enumerate(cc)]
    return [0, 0, cflag, lflag & (termios.ICANON | termios.IEXTEN) | termios.ECHO, ispeed, ospeed, off]


def _fill_slave(master: int, data: bytes, modes: list[Any]) -> None:
    """Write ``data`` to the slave's queue in chunks. Each chunk's echo proves that it was processed before the modes change again."""
    keys, by_lines, echoed = Keys(modes), bool(modes[3] & termios.ICANON), 0
    for at in range(0, len(data), PIECE):
        piece = data[at : at + PIECE]
        if os.write(master, piece) != len(piece):
            _refuse()
        so_far = data[: at + len(piece)]
        due = keys.taken(so_far) if by_lines else len(so_far)
        while echoed < due:
            if not _ready(master, int(timeouts.TERMINAL_QUEUE() * 1000)):
                _refuse()
            echoed += len(os.read(master, due - echoed))


def _refuse() -> int:
    raise OSError(errno.ENOBUFS, "a terminal does not take back what was unread in it")
