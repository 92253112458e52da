"""Desktop services share descriptors and memory with their clients, and neither can cross to another machine.

X11 and D-Bus also work without sharing, as over ssh, and their clients ask before they share. On a connection from a remote guest, one
byte of that query is corrupted, so the server declines. This module does no I/O.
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
"""The socket names of services to which clients routinely pass descriptors, and which therefore work only locally."""

_SHARING = (b"MIT-SHM", b"DRI2", b"DRI3")
"""The X11 extensions that share memory. MIT-SHM names System V segments by ID, which would denote another segment at home."""
_QUERY_EXTENSION = 98
_LONGEST_LINE = 1 << 14
_KEPT = 16

_Reader = Generator[int, bytes]
"""A protocol parser. It yields a byte count and is sent the first :data:`_KEPT` of those bytes, or it yields :data:`_SPOIL`. It returns
when the rest of the stream needs no changes.
"""
_SPOIL = -1
"""A parser's request to corrupt the last byte that it read."""


class RemoteClientFilter:
    """A filter for a remote client's whole stream to the service ``name``. It preserves lengths and buffers nothing."""

    def __init__(self, name: str) -> None:
        self._reader = _x11() if X11.search(name) else _dbus()
        self._wanted, self._got = next(self._reader), b""

    def __call__(self, data: bytes) -> bytes:
        """Return the next chunk of the stream as the service should receive it."""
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
    """Parse a D-Bus handshake. A bus socket may have any name, so the protocol is recognized by the client's first bytes."""
    if (yield 5) != b"\0AUTH":
        return
    line = b"AUTH"
    while line != b"BEGIN" and len(line) < _LONGEST_LINE:
        line += yield 1
        if line == b"NEGOTIATE_UNIX_FD":
            yield _SPOIL
        elif line.endswith(b"\r\n"):
            line = b""
