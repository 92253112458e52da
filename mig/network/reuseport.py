"""Detect that a move has lost the BPF program with which a guest distributed packets over its SO_REUSEPORT sockets.

The kernel neither hands such a program out nor tells that there is one, except by detaching it. So this is asked of the sockets that the
guest has left behind.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Container, Mapping

from mig.kernel import netlink
from mig.network.sockets import LISTEN, Diagnosed, Inet

_SO_DETACH_REUSEPORT_BPF, _SO_NETNS_COOKIE, _BY_FAMILY = 68, 71, 20


def lost_programs(left: Mapping[int, Inet]) -> list[str]:
    """Return a message for each port whose sockets, ``left`` by inode, had a program. The guest must not use them again."""
    found = []
    receivers = [s for s in left.values() if (s.protocol == "udp" or s.state == LISTEN) and s.sock.fileno() >= 0]
    groups = {(s.protocol, s.local): s for s in receivers if s.sock.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT)}
    for s in groups.values():
        with contextlib.suppress(OSError):  # ENOENT: it has none
            if not _has_other_members(s, left):
                s.sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_REUSEPORT_BPF, 0)
                found.append(
                    f"the BPF program of its SO_REUSEPORT sockets at {s.protocol.upper()} port {s.local[1]} cannot move, so the kernel's "
                    "hash now chooses among them. If that matters, start it again with mosrun -h"
                )
    return found


def _has_other_members(s: Inet, own: Container[int]) -> bool:
    """Return whether another program in our network namespace has this port too, and so may depend on the program."""
    with contextlib.closing(netlink.Netlink(netlink.SOCK_DIAG)) as link:
        if len({x.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8) for x in (s.sock, link.sock)}) > 1:
            return False  # a cell's network
        protocol, states = (socket.IPPROTO_UDP, 0xFFFFFFFF) if s.protocol == "udp" else (socket.IPPROTO_TCP, 1 << LISTEN)
        request = struct.pack("=BBBxI48x", s.sock.family, protocol, 0, states)
        members = [Diagnosed.of(m) for _, m in link.dump(_BY_FAMILY, request)]
    return any(d.connection.local == s.local and d.inode not in own for d in members)
