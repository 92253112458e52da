"""The services of a desktop, which share descriptors and memory with their clients.  Neither can go to another machine.

X11 and D-Bus also work without, as over ssh, and a client asks first.  On a connection that a guest makes elsewhere one letter of that
question is changed, so the server says no.  Nothing is done here.
"""

from __future__ import annotations

import re
from collections.abc import Generator
from typing import Literal

X11 = re.compile(r"/\.X11-unix/X\d+$")
BUS = re.compile(r"/(system_bus_socket|bus|bus_\d+|dbus-[^/]+)$")
BUS_PROGRAMS = ("dbus-daemon", "dbus-broker")
WAYLAND = re.compile(r"/wayland-\d+$")
ONLY_NEAR = re.compile(rf"{WAYLAND.pattern}|/pipewire-\d+$|/pulse/native$")
"""Those to which a client that is connected sends descriptors as a matter of course."""

_SHARING = (b"MIT-SHM", b"DRI2", b"DRI3")
"""Extensions of X11.  The first names System V memory by its number, which is that of somebody else's at home."""
_QUERY_EXTENSION = 98
_LONGEST_LINE = 1 << 14
_KEPT = 16

_Reader = Generator[int, bytes, None]
"""Yields how many bytes it wants and is sent the first :data:`_KEPT` of them; or :data:`_SPOIL`.  Ends when the rest does not matter."""
_SPOIL = -1
"""Change the last byte that was read."""


class FromAfar:
    """Changes what a client says on a stream to the service of this ``name``, from its first byte on.  Lengths stay, and nothing waits."""

    def __init__(self, name: str) -> None:
        self._reader = _x11() if X11.search(name) else _dbus()
        self._wanted, self._got = next(self._reader), b""

    def __call__(self, data: bytes) -> bytes:
        """The next piece, as the service is to get it."""
        at = 0
        while self._wanted and at < len(data):
            n = min(self._wanted, len(data) - at)
            self._got += data[at : at + min(n, _KEPT - len(self._got))]
            at, self._wanted = at + n, self._wanted - n
            while self._wanted <= 0:
                if self._wanted == _SPOIL:
                    data = data[: at - 1] + b"_" + data[at:]
                try:
                    self._wanted, self._got = self._reader.send(self._got), b""
                except StopIteration:
                    self._wanted = 0
                    break
        return data


def _x11() -> _Reader:
    setup = yield 12
    order: Literal["big", "little"] = "big" if setup[:1] == b"B" else "little"
    yield sum((int.from_bytes(setup[at : at + 2], order) + 3) & ~3 for at in (6, 8))  # its authorization
    while True:
        head = yield 4
        rest = 4 * int.from_bytes(head[2:], order) - 4
        if rest < 0:  # BIG-REQUESTS
            rest = max(0, 4 * int.from_bytes((yield 4), order) - 8)
        if head[0] == _QUERY_EXTENSION and rest > 4:
            size = min(int.from_bytes((yield 4)[:2], order), rest - 4)
            if (yield size) in _SHARING:
                yield _SPOIL
            rest -= 4 + size
        yield rest


def _dbus() -> _Reader:
    """A bus may have any name: it is known by how its clients begin."""
    if (yield 5) != b"\0AUTH":
        return
    line = b"AUTH"
    while line != b"BEGIN" and len(line) < _LONGEST_LINE:
        line += yield 1
        if line == b"NEGOTIATE_UNIX_FD":
            yield _SPOIL
        elif line.endswith(b"\r\n"):
            line = b""
