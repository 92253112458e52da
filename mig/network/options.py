"""Options of sockets of TCP and UDP that go with a guest: which there are, and which of them a program has set."""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
from collections.abc import Iterable, Mapping

from mig import native
from mig.network.sockets import Inet

Table = Mapping[int, tuple[int, ...]]
"""By level, as setsockopt(2) numbers them."""
Option = tuple[int, int, bytes]
"""Level, name and value."""

FORGOTTEN: Table = {
    # priority, time stamps of three kinds, lost packets, busy polling, rate, zero copies, other ways for what is sent again
    socket.SOL_SOCKET: (12, 29, 63, 35, 64, 37, 65, 40, 46, 47, 60, 74),
    # tries to connect, the end, waiting for data, window, thin streams, congestion, time limit, fast open, what is unsent
    socket.IPPROTO_TCP: (7, 8, 9, 10, 13, 16, 18, 23, 25, 27, 30, 36, 37),
    # type of service and hops (of a socket of IPv6), what is told of each packet, errors, path, multicast, ports
    socket.IPPROTO_IP: (1, 2, 8, 6, 7, 10, 11, 12, 13, 20, 21, 24, 33, 34, 49, 50, 51),
    socket.IPPROTO_IPV6: (16, 18, 19, 23, 25, 33, 49, 51, 66, 67, 72),
    socket.IPPROTO_UDP: (101, 102, 103, 104),
}
"""Those that CRIU does not carry, or not always."""
_CRIU: Table = {
    # sharing a port, no routers, broadcast, keep-alive, urgent data, no sums, lingering, least to read, limits of time
    socket.SOL_SOCKET: (2, 15, 5, 6, 9, 10, 11, 13, 18, 20, 21),
    # no delay, cork, keep-alive
    socket.IPPROTO_TCP: (1, 3, 4, 5, 6),
    # any address
    socket.IPPROTO_IP: (15,),
    # IPv6 only, any address
    socket.IPPROTO_IPV6: (26, 78),
}
ALL: Table = {level: names + _CRIU.get(level, ()) for level, names in FORGOTTEN.items()}
V6ONLY = socket.IPPROTO_IPV6, socket.IPV6_V6ONLY
MOST_PRIORITY = 6
"""Of a socket's packets, that anybody may give them."""
_MULTICAST = {(0, 33), (0, 34), (0, 49), (41, 18), (41, 19)}
"""What TCP has no use for.  The kernel notes other things there."""
_OPTION = struct.Struct("=iiI16s")
"""``struct option`` of ``options.c``."""


class Unusual:
    """Finds those of a ``table`` that are not as a new socket has them."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._usual: dict[tuple[int, int], tuple[list[Option], bytes]] = {}

    def of(self, s: Inet) -> list[Option]:
        """In the pause, for each of maybe 1000 sockets."""
        if (kind := s.kind) not in self._usual:
            with socket.socket(*kind) as fresh:
                usual = self._all(fresh)
            self._usual[kind] = usual, b"".join(_OPTION.pack(level, name, len(value), value) for level, name, value in usual)
        usual, packed = self._usual[kind]
        if not native.problem():
            indexes = (ctypes.c_int * len(usual))()
            usual = [usual[i] for i in indexes[: native.library().unusual(s.sock.fileno(), packed, len(usual), indexes)]]
        found = []
        for level, name, was in usual:
            try:
                if (value := s.sock.getsockopt(level, name, 16)) != was and not _kernels(s, level, name, value):
                    found.append((level, name, value))
            except OSError:
                continue  # some cannot be read in each state
        return found

    def _all(self, s: socket.socket) -> list[Option]:
        # IP first: to set the type of service changes the priority
        levels = [socket.IPPROTO_IP, socket.SOL_SOCKET, socket.IPPROTO_TCP if s.type == socket.SOCK_STREAM else socket.IPPROTO_UDP]
        if s.family == socket.AF_INET6:
            levels.append(socket.IPPROTO_IPV6)
        found = []
        for level in levels:
            for name in self._table[level]:
                with contextlib.suppress(OSError):  # an older kernel
                    found.append((level, name, s.getsockopt(level, name, 16)))
        return [o for o in found if o[:2] not in _MULTICAST] if s.type == socket.SOCK_STREAM else found


def _kernels(s: Inet, level: int, name: int, value: bytes) -> bool:
    """Whether it is the limit of the window that the kernel gives every connection by the size of its buffer, as the next one will."""
    if (level, name) != (socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP) or not s.remote[1]:
        return False
    room = s.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
    return 0.45 * room <= int.from_bytes(value, "little") <= room


def put(s: socket.socket, options: Iterable[Option], table: Table) -> None:
    """Set what another node has sent, as far as it is in the ``table``: we are root."""
    for level, name, value in options:
        too_high = (level, name) == (socket.SOL_SOCKET, socket.SO_PRIORITY) and int.from_bytes(value, "little") > MOST_PRIORITY
        if name in table.get(level, ()) and not too_high:
            with contextlib.suppress(OSError):  # an older kernel, or one with other ways
                s.setsockopt(level, name, value)
