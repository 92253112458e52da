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
from mig.channels.tty_modes import EXTPROC, TIOCPKT, all_unread, open_slave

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
_QUIET_POLLS = 100
"""Polls in which a preempted worker gets a CPU again. They are counted and not timed, because they too take longer under load."""
_DISABLED = b"\0"
"""The value of a special character that is turned off."""


class Overflow(OSError):
    """A terminal has not taken back all of its unread data."""

    def __init__(self, terminal: str = "a terminal") -> None:
        super().__init__(errno.ENOBUFS, f"{terminal} does not take back what was unread in it")
        self.terminal = terminal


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
    keys = Keys(modes := termios.tcgetattr(master))
    processed = keys.fitting(to_slave) if keys.by_lines else _CAPACITY
    with _without_packets(master), contextlib.closing(os.fdopen(open_slave(master), "r+b", buffering=0)) as slave:
        try:
            termios.tcsetattr(master, termios.TCSANOW, _transparent(modes))
            _fill_slave(master, to_slave[:processed], keys)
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
    keys, slave, lines, rest = Keys(modes), open_slave(master), list[bytes](), b""
    try:
        threshold = _CAPACITY // 2 if keys.by_lines else _CAPACITY
        readable = _settled(slave, threshold)  # without an incomplete line
        may_be_full = readable >= threshold
        reading = _literal(modes) if may_be_full else [*modes]  # a read lets in the input that waits
        if keys.by_lines:
            termios.tcsetattr(slave, termios.TCSANOW, reading)
            with contextlib.suppress(BlockingIOError):
                while True:
                    line = os.read(slave, MOST)
                    if may_be_full and line and readable <= 0:
                        rest += line
                    else:
                        lines.append(line)
                        readable -= len(line)
        reading[3] &= ~termios.ICANON  # a line that is not complete can be read only so
        termios.tcsetattr(slave, termios.TCSANOW, reading)
        while n := all_unread(slave):
            rest += os.read(slave, n)
    finally:
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        os.close(slave)
    if not keys.by_lines:
        return rest
    processed = _CAPACITY - sum(len(line) + keys.ends_with_eof(line) for line in lines) if may_be_full else len(rest)
    return b"".join(map(keys.line, lines)) + keys.escaped(rest[:processed]) + rest[processed:]


def _settled(slave: int, threshold: int) -> int:
    """Return the readable bytes of a slave. If its queue may be full, wait until the kernel's worker has stopped adding to them.

    The kernel waits for the worker only for a terminal without input, and does not tell whether it has work left.
    """
    readable, polls = all_unread(slave), 0
    while threshold <= readable < _CAPACITY and polls < _QUIET_POLLS:
        time.sleep(_POLL_S)
        before, readable = readable, all_unread(slave)
        polls = polls + 1 if readable == before else 0
    return readable


class Keys:
    """The special characters of canonical mode, from ``modes`` as termios.tcgetattr returns them."""

    def __init__(self, modes: list[Any]) -> None:
        lflag, cc = modes[3], modes[6]
        self.by_lines = lflag & (termios.ICANON | EXTPROC) == termios.ICANON
        self.end = cc[termios.VEOF]
        self.next: bytes = cc[termios.VLNEXT] if lflag & termios.IEXTEN else _DISABLED
        eol2 = cc[termios.VEOL2] if lflag & termios.IEXTEN else _DISABLED
        self._line_ends = {b"\n", cc[termios.VEOL], eol2} - {_DISABLED}

    def escaped(self, text: bytes) -> bytes:
        """Escape ``text`` so that the line discipline takes it literally."""
        if self.next != _DISABLED:
            for key in (self.next, *({self.end, *self._line_ends} - {_DISABLED, self.next})):
                text = text.replace(key, self.next + key)
        return text

    def ends_with_eof(self, line: bytes) -> bool:
        """Return whether an EOF has ended the ``line`` that one read has returned."""
        return line[-1:] not in self._line_ends

    def line(self, line: bytes) -> bytes:
        """Return the keys after which one read returns ``line``."""
        return self.escaped(line) + self.end if self.ends_with_eof(line) else self.escaped(line[:-1]) + line[-1:]

    def fitting(self, typed: bytes) -> int:
        """Return the length of the start of ``typed`` that fills the line discipline, where a VLNEXT takes no room."""
        at = 0
        for _ in range(_CAPACITY if len(typed) > _CAPACITY else 0):
            at += 2 if self.next != _DISABLED and typed[at : at + 1] == self.next else 1
        return at or len(typed)

    def taken(self, typed: bytes) -> int:
        """Return how many characters of ``typed`` will be echoed. ``typed`` may end between a VLNEXT and the character that it escapes."""
        plain = typed if self.next == _DISABLED else typed.replace(self.next * 2, b"-").replace(self.next + self.end, b"-")
        return len(plain) - sum(plain.count(key) for key in {self.end, self.next} - {_DISABLED})


def _transparent(modes: list[Any]) -> list[Any]:
    """Return modes under which bytes pass unchanged, line boundaries are preserved, and each received byte is echoed."""
    _, _, cflag, lflag, ispeed, ospeed, cc = modes
    kept = (termios.VEOF, termios.VEOL, termios.VEOL2, termios.VLNEXT, termios.VMIN, termios.VTIME)
    off = [c if i in kept else _DISABLED for i, c in enumerate(cc)]
    return [0, 0, cflag, termios.ICANON * Keys(modes).by_lines | lflag & termios.IEXTEN | termios.ECHO, ispeed, ospeed, off]


def _literal(modes: list[Any]) -> list[Any]:
    """Return modes under which waiting input is queued unchanged and without an echo, and the queued lines keep their boundaries.

    CR and VEOF end a line and are kept, because the line discipline would truncate a line that is too long.
    """
    _, _, cflag, lflag, ispeed, ospeed, cc = modes
    kept = {termios.VEOL: b"\r", termios.VEOL2: cc[termios.VEOF], termios.VMIN: cc[termios.VMIN], termios.VTIME: cc[termios.VTIME]}
    return [0, 0, cflag, lflag & termios.ICANON | termios.IEXTEN, ispeed, ospeed, [kept.get(i, _DISABLED) for i in range(len(cc))]]


def _fill_slave(master: int, data: bytes, keys: Keys) -> None:
    """Write ``data`` to the slave's queue in chunks. Each chunk's echo proves that it was processed before the modes change again."""
    echoed = 0
    for at in range(0, len(data), PIECE):
        piece = data[at : at + PIECE]
        if os.write(master, piece) != len(piece):
            raise Overflow
        so_far = data[: at + len(piece)]
        due = keys.taken(so_far) if keys.by_lines else len(so_far)
        while echoed < due:
            if not _ready(master, int(timeouts.TERMINAL_QUEUE() * 1000)):
                raise Overflow
            echoed += len(os.read(master, due - echoed))
