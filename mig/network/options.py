"""The socket options that move with a guest, and how to find those that a program has changed."""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
import time
from collections.abc import Iterable, Mapping

from mig import native
from mig.network.sockets import Inet

Table = Mapping[int, tuple[int, ...]]
"""Option numbers by level, as setsockopt(2) takes them."""
Option = tuple[int, int, bytes]
"""A socket option's level, name and value."""

FORGOTTEN: Table = {
    # priority, three kinds of timestamps, drop counter, busy polling, pacing rate, zerocopy, rehashing on retransmission, peek offset,
    # filter lock, polling of the error queue, transmit times, received priority
    socket.SOL_SOCKET: (12, 29, 63, 35, 64, 37, 65, 40, 46, 47, 60, 74, 42, 44, 45, 61, 82),
    # segment size, SYN retries, linger, deferred accept, window clamp, thin streams, congestion control, user timeout, fast open,
    # unsent limit, bounds of the retransmission and ACK timers
    socket.IPPROTO_TCP: (2, 7, 8, 9, 10, 13, 16, 18, 23, 25, 27, 30, 34, 36, 37, 44, 45, 46),
    # TOS and TTL (of an IPv6 socket), per-packet ancillary data, error queue, path MTU discovery, multicast, port range
    socket.IPPROTO_IP: (1, 2, 8, 6, 7, 10, 11, 12, 13, 18, 20, 21, 23, 24, 25, 26, 32, 33, 34, 49, 50, 51),
    # the same, and flow labels, fragmentation, source address preferences
    socket.IPPROTO_IPV6: (
        2, 3, 4, 5, 8, 11, 16, 17, 18, 19, 23, 25, 29, 31, 33, 49, 51, 53, 56, 58, 60, 62, 66, 67, 70, 72, 73, 74, 76, 77,
    ),
    socket.IPPROTO_UDP: (101, 102, 103, 104),
}  # fmt: skip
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
ALL: Table = {
    level: tuple(name for name in names + _CRIU.get(level, ()) if (level, name) != (socket.IPPROTO_TCP, socket.TCP_MAXSEG))
    for level, names in FORGOTTEN.items()
}
"""The options of a connection that is saved without CRIU. Its segment size is part of its TCP state."""
_UNIX_DEFAULTS = {29: 0, 63: 0, 35: 0, 64: 0, 44: 0, 76: 0, 83: 1}
"""The options of a unix socket that CRIU does not save: timestamps, filter lock, the sender's pidfd, acceptance of descriptors."""
CARRIED: Table = {**FORGOTTEN, socket.SOL_SOCKET: (*FORGOTTEN[socket.SOL_SOCKET], *_UNIX_DEFAULTS)}
CHANGED_BY_READS: Table = {socket.SOL_SOCKET: (42,)}
V6ONLY = socket.IPPROTO_IPV6, socket.IPV6_V6ONLY
MOST_PRIORITY = 6
"""The highest SO_PRIORITY that an unprivileged process may set."""
_SO_TXTIME = 61
_MULTICAST = {(0, 32), (0, 33), (0, 34), (0, 49), (41, 17), (41, 18), (41, 19)}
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
                clear_v6only(fresh)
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


def clear_v6only(s: socket.socket) -> None:
    """Let a new IPv6 socket serve IPv4 too. Saved options assume that, whatever ``net.ipv6.bindv6only`` is where they are read or set."""
    if s.family == socket.AF_INET6:
        s.setsockopt(*V6ONLY, 0)


def of_unix(s: socket.socket) -> list[Option]:
    """Return the non-default options of a unix socket that CRIU does not save."""
    found = []
    for name, default in _UNIX_DEFAULTS.items():
        with contextlib.suppress(OSError):  # an older kernel
            if (value := s.getsockopt(socket.SOL_SOCKET, name)) != default:
                found.append((socket.SOL_SOCKET, name, struct.pack("i", value)))
    return found


def _kernels(s: Inet, level: int, name: int, value: bytes) -> bool:
    """Return whether an option is just a connection's segment size, or the window clamp that the kernel derives from the buffer size."""
    if (level, name) == (socket.IPPROTO_TCP, socket.TCP_MAXSEG):
        return bool(s.remote[1])
    if (level, name) != (socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP) or not s.remote[1]:
        return False
    room = s.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
    return 0.45 * room <= int.from_bytes(value, "little") <= room


def put(s: socket.socket, options: Iterable[Option], table: Table) -> None:
    """Set options received from another node. Only those in ``table`` are allowed, because this process is root."""
    for level, name, value in options:
        if name in table.get(level, ()) and not (level == socket.SOL_SOCKET and _needs_root(name, int.from_bytes(value[:4], "little"))):
            with contextlib.suppress(OSError):  # an older kernel, or one with other ways
                s.setsockopt(level, name, value)


def _needs_root(name: int, value: int) -> bool:
    return (name == socket.SO_PRIORITY and value > MOST_PRIORITY) or (name == _SO_TXTIME and value != time.CLOCK_MONOTONIC)
