"""The TCP and UDP socket options that move with a guest, and how to find those that a program has changed."""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
from collections.abc import Iterable, Mapping

from mig import native
from mig.network.sockets import Inet

Table = Mapping[int, tuple[int, ...]]
"""Option numbers by level, as setsockopt(2) takes them."""
Option = tuple[int, int, bytes]
"""A socket option's level, name and value."""

FORGOTTEN: Table = {
    # priority, three kinds of timestamps, drop counter, busy polling, pacing rate, zerocopy, rehashing on retransmission, peek offset
    socket.SOL_SOCKET: (12, 29, 63, 35, 64, 37, 65, 40, 46, 47, 60, 74, 42),
    # SYN retries, linger, deferred accept, window clamp, thin streams, congestion control, user timeout, fast open, unsent limit
    socket.IPPROTO_TCP: (7, 8, 9, 10, 13, 16, 18, 23, 25, 27, 30, 36, 37),
    # TOS and TTL (of an IPv6 socket), per-packet ancillary data, error queue, path MTU discovery, multicast, port range
    socket.IPPROTO_IP: (1, 2, 8, 6, 7, 10, 11, 12, 13, 20, 21, 24, 33, 34, 49, 50, 51),
    socket.IPPROTO_IPV6: (16, 18, 19, 23, 25, 33, 49, 51, 66, 67, 72),
    socket.IPPROTO_UDP: (101, 102, 103, 104),
}
"""The socket options that CRIU does not save, or not always."""
_CRIU: Table = {
    # port reuse, no routing, broadcast, keepalive, urgent data, no checksums, linger, receive low-water mark, timeouts
    socket.SOL_SOCKET: (2, 15, 5, 6, 9, 10, 11, 13, 18, 20, 21),
    # no delay, cork, keep-alive
    socket.IPPROTO_TCP: (1, 3, 4, 5, 6),
    # any address
    socket.IPPROTO_IP: (15,),
    # IPv6 only, any address
    socket.IPPROTO_IPV6: (26, 78),
}
ALL: Table = {level: names + _CRIU.get(level, ()) for level, names in FORGOTTEN.items()}
CHANGED_BY_READS: Table = {socket.SOL_SOCKET: (42,)}
V6ONLY = socket.IPPROTO_IPV6, socket.IPV6_V6ONLY
MOST_PRIORITY = 6
"""The highest SO_PRIORITY that an unprivileged process may set."""
_MULTICAST = {(0, 33), (0, 34), (0, 49), (41, 18), (41, 19)}
"""Multicast options, which are skipped for TCP because the kernel stores other data in those fields."""
_OPTION = struct.Struct("=iiI16s")
"""``struct option`` of ``options.c``."""


class ChangedOptions:
    """A finder for the options in ``table`` whose values differ from those of a new socket."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._usual: dict[tuple[int, int], tuple[list[Option], bytes]] = {}

    def of(self, s: Inet) -> list[Option]:
        """Return the non-default options of ``s``. Must be fast, because it runs during the pause for up to 1000 sockets."""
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
    """Return whether an option is just the window clamp that the kernel derives from the buffer size, as the next kernel will too."""
    if (level, name) != (socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP) or not s.remote[1]:
        return False
    room = s.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
    return 0.45 * room <= int.from_bytes(value, "little") <= room


def put(s: socket.socket, options: Iterable[Option], table: Table) -> None:
    """Set options received from another node. Only those in ``table`` are allowed, because this process is root."""
    for level, name, value in options:
        too_high = (level, name) == (socket.SOL_SOCKET, socket.SO_PRIORITY) and int.from_bytes(value, "little") > MOST_PRIORITY
        if name in table.get(level, ()) and not too_high:
            with contextlib.suppress(OSError):  # an older kernel, or one with other ways
                s.setsockopt(level, name, value)
