"""The error of a UDP socket that its program has not seen yet, which CRIU drops. Only an ICMP message can set it again."""

from __future__ import annotations

import errno
import os
import socket
import struct
import time

from mig import timeouts
from mig.kernel import netlink
from mig.network.datagrams import ip_header
from mig.network.rules import CRIU
from mig.network.sockets import RECVERR, Inet, has_error, plain_address

_ICMP = {
    socket.AF_INET: {
        errno.ENOPROTOOPT: (3, 2), errno.ECONNREFUSED: (3, 3), errno.EMSGSIZE: (3, 4), errno.ENETUNREACH: (3, 6), errno.EHOSTDOWN: (3, 7),
        errno.ENONET: (3, 8), errno.EHOSTUNREACH: (3, 13), errno.EPROTO: (12, 0),
    },
    socket.AF_INET6: {errno.EACCES: (1, 1), errno.ECONNREFUSED: (1, 4), errno.EMSGSIZE: (2, 0), errno.EPROTO: (4, 0)},
}  # fmt: skip
"""The ICMP type and code for each error that a connected socket gets without IP_RECVERR."""
_MTU = 65535
"""An MTU that lowers no route's."""
_SO_BINDTOIFINDEX = 62
_POLL_S = 0.0005


def is_stuck(s: Inet) -> bool:
    """Return whether a UDP socket has an error that :func:`put` could not restore: it has an error queue, one interface, or no peer."""
    if not has_error(s.sock):
        return False
    options = RECVERR[socket.AF_INET], RECVERR[s.sock.family], (socket.SOL_SOCKET, _SO_BINDTOIFINDEX)
    return not s.remote[1] or any(s.sock.getsockopt(*option) for option in options)


def put(s: socket.socket, error: int, pid: int) -> None:
    """Make ``error``, unless it is 0, pending on a connected socket in the network namespace of ``pid``. Raises ``OSError``."""
    if not error:
        return
    local, remote = plain_address(s.getsockname()), plain_address(s.getpeername())
    family, protocol = (socket.AF_INET6, socket.IPPROTO_ICMPV6) if ":" in local[0] else (socket.AF_INET, socket.IPPROTO_ICMP)
    failure = OSError(error, f"the pending error of UDP port {local[1]} ({os.strerror(error)}) could not be set again")
    if error not in _ICMP[family]:
        raise failure
    ends = socket.inet_pton(family, local[0]) + socket.inet_pton(family, remote[0])
    message = bytearray(struct.pack(">BBHI", *_ICMP[family][error], 0, _MTU * (error == errno.EMSGSIZE)))
    message += ip_header(ends, socket.IPPROTO_UDP, 8) + struct.pack(">HHHH", local[1], remote[1], 8, 0)
    message[2:4] = (-int.from_bytes(message, "big") % 0xFFFF).to_bytes(2, "big")  # the checksum; for ICMPv6 the kernel replaces it
    with netlink.within(pid), socket.socket(family, socket.SOCK_RAW, protocol) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, CRIU)
        raw.sendto(message, (local[0], 0))
    deadline = time.monotonic() + timeouts.BETWEEN()
    while not has_error(s):
        if time.monotonic() > deadline:
            raise failure
        time.sleep(_POLL_S)
