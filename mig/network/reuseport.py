"""Detect that a move or restart has lost the BPF program with which a guest distributed packets over its SO_REUSEPORT sockets.

The kernel neither hands such a program out nor tells that there is one, except by detaching it. So this is asked of the sockets that the
guest has left behind. A checkpoint leaves none behind, so the calls that attach a program are counted with a tracepoint.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import struct
from collections.abc import Container, Iterable, Mapping
from pathlib import Path

from mig.kernel import netlink
from mig.kernel.tracepoints import Counter
from mig.network.sockets import LISTEN, Diagnosed, Inet

log = logging.getLogger(__name__)

_SO_ATTACH_REUSEPORT_CBPF, _SO_ATTACH_REUSEPORT_EBPF, _SO_DETACH_REUSEPORT_BPF, _SO_NETNS_COOKIE, _BY_FAMILY = 51, 52, 68, 71, 20


def lost_programs(left: Mapping[int, Inet]) -> list[str]:
    """Return a message for each port whose sockets, ``left`` by inode, had a program. The guest must not use them again."""
    found = []
    for s, *_ in _groups(left.values()):
        with contextlib.suppress(OSError):  # ENOENT: it has none
            if not _has_other_members(s, left):
                s.sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_REUSEPORT_BPF, 0)
                found.append(_describe("the", s, "cannot move"))
            else:  # the socket lookup by which home's rules find the guest's packets runs no program
                found.append(_describe("any", s, "cannot choose between it and the program at home that shares the port"))
    return found


def count_attachments(cgroup: Path) -> Counter | None:
    """Count the programs that the processes in ``cgroup`` attach. Blocking. None if the kernel cannot count them."""
    condition = f"level == {socket.SOL_SOCKET} && (optname == {_SO_ATTACH_REUSEPORT_CBPF} || optname == {_SO_ATTACH_REUSEPORT_EBPF})"
    try:
        return Counter("syscalls/sys_enter_setsockopt", condition, cgroup=str(cgroup))
    except OSError as e:
        log.warning("SO_REUSEPORT programs cannot be counted: %s", e)
        return None


def lost_by_restart(its: Iterable[Inet], attachments: Counter | None) -> list[tuple[Inet, str]]:
    """Return a socket and a message for each port whose program a checkpoint of the sockets ``its`` may lack.

    ``attachments`` has counted since the guest's arrival, which it has reached without any program.
    """
    if attachments is not None and not attachments.read():
        return []
    return [(s, _describe("any", s, "is lost in a restart from a checkpoint")) for s, *others in _groups(its) if others]


def _groups(its: Iterable[Inet]) -> Iterable[list[Inet]]:
    groups: dict[object, list[Inet]] = {}
    for s in its:
        receives = (s.protocol == "udp" or s.state == LISTEN) and s.sock.fileno() >= 0
        if receives and s.sock.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT):
            groups.setdefault((s.protocol, s.local), []).append(s)
    return groups.values()


def _describe(article: str, s: Inet, fate: str) -> str:
    return (
        f"{article} BPF program of its SO_REUSEPORT sockets at {s.protocol.upper()} port {s.local[1]} {fate}, so the kernel's hash now "
        "chooses among them. If that matters, start it again with mosrun -h"
    )


def _has_other_members(s: Inet, own: Container[int]) -> bool:
    """Return whether another program in our network namespace has this port too, and so may depend on the program."""
    with contextlib.closing(netlink.Netlink(netlink.SOCK_DIAG)) as link:
        if len({x.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8) for x in (s.sock, link.sock)}) > 1:
            return False  # a cell's network
        protocol, states = (socket.IPPROTO_UDP, 0xFFFFFFFF) if s.protocol == "udp" else (socket.IPPROTO_TCP, 1 << LISTEN)
        request = struct.pack("=BBBxI48x", s.sock.family, protocol, 0, states)
        members = [Diagnosed.of(m) for _, m in link.dump(_BY_FAMILY, request)]
    return any(d.connection.local == s.local and d.inode not in own for d in members)
