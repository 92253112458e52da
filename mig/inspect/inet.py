"""Detect state of a TCP or UDP socket that a move cannot preserve."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import socket
import struct
import time

from mig import timeouts
from mig.kernel import netlink
from mig.network.sockets import CLOSE_WAIT, ESTABLISHED, MPTCP, Diagnosed, Memory, unaccepted

_TCP_ULP, _UDP_CORK, _UDP_ENCAP, _SO_FILTER = 31, 1, 100, 26
_INSTRUCTION = 8
"""Bytes of one instruction of classic BPF."""
_BY_FAMILY, _INFO = 20, 2
_IDLE = slice(44, 48)
"""The position of ``tcpi_last_data_sent``, which is the milliseconds since the handshake if a connection has sent nothing."""
_POLL_S = 0.02
_libc = ctypes.CDLL(None, use_errno=True)


def extra_state(s: socket.socket, protocol: int) -> str:
    """Return a description of kernel state that this socket has and a restored one would silently lack, or "" if there is none."""
    if protocol == socket.IPPROTO_TCP and s.proto != MPTCP and (ulp := s.getsockopt(protocol, _TCP_ULP, 16).rstrip(b"\0").decode()):
        return "kernel TLS" if ulp == "tls" else f"the upper layer protocol {ulp}"
    if protocol == socket.IPPROTO_UDP and s.getsockopt(protocol, _UDP_CORK):
        return "UDP_CORK"
    if protocol == socket.IPPROTO_UDP and s.getsockopt(protocol, _UDP_ENCAP):
        return "UDP_ENCAP"
    # Most of these cannot be read back, but all are charged to the socket.  CRIU carries a classic filter.
    if (attached := Memory.of(s).attached) and attached > _classic_filter(s):
        own = "a TCP-MD5 or TCP-AO key" if protocol == socket.IPPROTO_TCP else "a multicast membership"
        return f"{own}, an eBPF filter, IPv6 extension headers or unread MSG_ZEROCOPY completions"
    return ""


def _classic_filter(s: socket.socket) -> int:
    """Return the number of bytes that the socket is charged for its classic BPF filter, or 0 if it has none."""
    count = ctypes.c_uint(0)  # SO_GET_FILTER counts instructions, so Python's getsockopt would overrun its buffer
    if _libc.getsockopt(s.fileno(), socket.SOL_SOCKET, _SO_FILTER, None, ctypes.byref(count)) or not count.value:
        return 0  # EACCES: an eBPF program
    program = ctypes.create_string_buffer(count.value * _INSTRUCTION)
    if _libc.getsockopt(s.fileno(), socket.SOL_SOCKET, _SO_FILTER, program, ctypes.byref(count)):
        if (error := ctypes.get_errno()) in (errno.EINVAL, errno.EACCES):  # replaced just now
            return 0
        raise OSError(error, os.strerror(error))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as fresh:
        fresh.setsockopt(socket.SOL_SOCKET, _SO_FILTER, struct.pack("HP", count.value, ctypes.addressof(program)))
        return Memory.of(fresh).attached


def is_stalled(s: socket.socket, pid: int) -> bool:
    """Whether a connection has waited at this TCP listener of process ``pid`` for as long as a freeze would be retried.

    Blocks until the oldest one is accepted or has waited so long: milliseconds for a busy server, and once only for a stalled one.
    """
    oldest = None
    while unaccepted(s) and (waiting := _waiting(s, pid)):
        oldest = oldest or max(waiting, key=waiting.__getitem__)
        if oldest not in waiting:
            break
        if waiting[oldest] >= timeouts.BETWEEN():
            return True
        time.sleep(_POLL_S)
    return False


def _waiting(s: socket.socket, pid: int) -> dict[bytes, float]:
    """Return how many seconds each connection has been in the accept queue, by socket cookie."""
    host, port = s.getsockname()[:2]
    request = struct.pack("=BBBxI", s.family, socket.IPPROTO_TCP, 1 << _INFO - 1, 1 << ESTABLISHED | 1 << CLOSE_WAIT)
    found = {}
    with contextlib.closing(netlink.Netlink(netlink.SOCK_DIAG, pid)) as link:
        for _, m in link.dump(_BY_FAMILY, request + struct.pack(">H46x", port)):
            d = Diagnosed.of(m)
            if not d.inode and d.connection.local[1] == port and host in ("0.0.0.0", "::", d.connection.local[0]):
                found[m[44:52]] = int.from_bytes(dict(netlink.attributes(m[72:]))[_INFO][_IDLE], "little") / 1000
    return found
