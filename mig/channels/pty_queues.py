"""Save and restore the unread data in both queues of a pseudoterminal, while all its users are frozen.

The data is put back through the line discipline, which must not process it a second time: no echo, no signals, no newline translation.
That holds 4095 characters. Further ones wait unprocessed in the driver's buffers, and must still be so afterwards.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import select
import struct
import termios
import time
from collections.abc import Iterator
from typing import Any

from mig import timeouts
from mig.channels.tty_modes import TIOCPKT, all_unread, open_slave

TIOCGPKT, TIOCGPTLCK = 0x80045438, 0x80045439
MOST = 1 << 16
"""Bytes of one read; the kernel gives less."""
PIECE = 1024
"""Bytes that are written to the slave's queue before their arrival is waited for; the kernel's echo holds 4 KiB."""
_CAPACITY = 4095
_SMALL, _LARGEST = 256, 3584
"""The driver allocates buffers by the size of a write, and a last one of any size while it is within its limit. So small writes followed
by a large one fit the most."""
_POLL_S = 0.001


class Overflow(OSError):
    """A terminal has not taken back all of its unread data."""

    def __init__(self) -> None:
        super().__init__(errno.ENOBUFS, "a terminal does not take back what was unread in it")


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
    """Refill the empty queues with what :func:`take` returned. Raises :class:`Overflow` if the data does not fit."""
    if not (to_slave or to_master):
        return
    modes = termios.tcgetattr(master)
    processed = Keys(modes).fitting(to_slave) if modes[3] & termios.ICANON else _CAPACITY
    with _without_packets(master), contextlib.closing(os.fdopen(open_slave(master), "r+b", buffering=0)) as slave:
        try:
            termios.tcsetattr(master, termios.TCSANOW, _transparent(modes))
            _fill_slave(master, to_slave[:processed], modes)
            _fill(slave.fileno(), to_master)
        finally:
            termios.tcsetattr(master, termios.TCSANOW, modes)
        if waiting := to_slave[processed:]:
            with _nonblocking(master):
                _fill(master, waiting)


def _fill(fd: int, data: bytes) -> None:
    """Write ``data`` to a non-blocking side of a terminal. Room appears when the kernel's worker has passed earlier data on."""
    left, deadline = memoryview(data), time.monotonic() + timeouts.TERMINAL_QUEUE()
    while left:
        try:
            left = left[os.write(fd, left[:_SMALL] if len(left) > _LARGEST else left) :]
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise Overflow from None
            time.sleep(_POLL_S)


@contextlib.contextmanager
def _nonblocking(fd: int) -> Iterator[None]:
    was_blocking = os.get_blocking(fd)
    os.set_blocking(fd, False)
    try:
        yield
    finally:
        os.set_blocking(fd, was_blocking)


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
    slave, data, raw = open_slave(master), b"", [*modes]
    try:
        readable = all_unread(slave)  # without an incomplete line
        if may_be_full := readable >= (_CAPACITY // 2 if by_lines else _CAPACITY):
            raw = _transparent(modes)  # a read lets in the input that waits
            raw[3] = 0
        elif by_lines:
            with contextlib.suppress(BlockingIOError):
                while True:
                    line = os.read(slave, MOST)
                    data += keys.typed(line) + (b"" if line and line[-1:] in keys.line_ends else keys.end)
        raw[3] &= ~termios.ICANON  # a line that is not complete can be read only so
        termios.tcsetattr(slave, termios.TCSANOW, raw)
        rest = b""
        while n := all_unread(slave):
            rest += os.read(slave, n)
    finally:
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        os.close(slave)
    if not by_lines:
        return rest
    return keys.retyped(rest[:_CAPACITY], readable) + rest[_CAPACITY:] if may_be_full else data + keys.typed(rest)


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

    def retyped(self, buffer: bytes, in_lines: int) -> bytes:
        """Return the keys for a canonical ``buffer`` that was read in raw mode, where an EOF is a NUL.

        ``in_lines`` is the size of its complete lines without their EOFs, so a line end beyond it shows that there are some.
        """
        has_eofs = any(end in buffer[in_lines:] for end in (b"\0", *self.line_ends))
        return self.end.join(map(self.typed, buffer.split(b"\0"))) if has_eofs else self.typed(buffer)

    def fitting(self, typed: bytes) -> int:
        """Return the length of the start of ``typed`` that fills the line discipline, where a VLNEXT takes no room."""
        at = 0
        for _ in range(_CAPACITY if len(typed) > _CAPACITY else 0):
            at += 2 if self.next != b"\0" and typed[at : at + 1] == self.next else 1
        return at or len(typed)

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
            raise Overflow
        so_far = data[: at + len(piece)]
        due = keys.taken(so_far) if by_lines else len(so_far)
        while echoed < due:
            if not _ready(master, int(timeouts.TERMINAL_QUEUE() * 1000)):
                raise Overflow
            echoed += len(os.read(master, due - echoed))
