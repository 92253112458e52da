"""Obstacles to a move among sockets."""

from __future__ import annotations

import socket
from collections.abc import Iterator

from mig.channels import desktop, logs
from mig.inspect import own_sockets
from mig.inspect.against.obstacle import Kind, Obstacle, named
from mig.inspect.snapshot import Member, OpenFile, Socket, TreeSnapshot

_CARRIED = {(int(socket.SOCK_STREAM), int(socket.IPPROTO_TCP)), (int(socket.SOCK_DGRAM), int(socket.IPPROTO_UDP))}
INET_TYPES = {int(socket.SOCK_STREAM): "TCP", int(socket.SOCK_DGRAM): "UDP", int(socket.SOCK_RAW): "raw"}
_MPTCP = 262
PROTOCOLS = {1: "ping", 58: "ping", 132: "SCTP", 136: "UDP-Lite", _MPTCP: "Multipath TCP"}
FAMILIES = {16: "a netlink", 17: "a packet", 29: "a CAN bus", 31: "a bluetooth", 38: "a kernel crypto", 40: "a vsock", 44: "an XDP"}

KINDS = {
    "inet-socket": Kind(
        "{who} has {what} open as {fd}",
        "close it, or run it at home",
        "TCP and UDP sockets move with the process, and its traffic still leaves from home. Other sockets do not, nor does one bound to "
        "a network interface.",
    ),
    "multipath-tcp": Kind(
        "{who} has {what} open as {fd}",
        "start a Go program with GODEBUG=multipathtcp=0 or on a host (mosrun -b); run another at home",
        "CRIU cannot save Multipath TCP. A listener, as Go makes them since version 1.24, moves as a TCP listener if the kernel tells "
        "its options. A cell has the protocol turned off, so Go uses TCP there.",
    ),
    "socket-state": Kind(
        "{who} has {what} open as {fd}, with {other}",
        "close it, turn that feature off in the program, or run it at home",
        "The kernel does not hand out this state: kernel TLS and other upper layer protocols, TCP-MD5 and TCP-AO keys, multicast "
        "memberships, eBPF filters, corked or encapsulating UDP. Without it the socket would send plaintext or lose data. "
        "CRIU does not save the peek offset of a unix socket.",
    ),
    "unaccepted": Kind(
        "{who} does not accept a connection that waits at {what}, {fd}",
        "move it when it has accepted that connection",
        "CRIU cannot save a connection before accept(2). A busy server moves: new connections are held back until its queue is empty. "
        "One that has left a connection waiting for 3 s does not.",
    ),
    "inet-shared": Kind(
        "{who} shares {what}, {fd}, with {other}",
        "move both as one tree, or end the other process",
        "A network socket can be in one place only.",
    ),
    "hosts-network": Kind(
        "{who} has {what} open as {fd}, in the network of its host",
        "close it; home or the host cannot lend home's network (mosctl doctor says why)",
        "Sockets in a host's own network cannot be moved to another node.",
    ),
    "socket": Kind(
        "{who} has {what} open as {fd}",
        "close it, or run it at home",
        "Netlink, packet, vsock and other special sockets belong to this machine's kernel.",
    ),
    "unix-peer": Kind(
        "{who} is connected by a unix socket ({fd}) to {what}",
        "close the connection, or move both ends together as one tree",
        "A unix socket joins two processes of one machine.",
    ),
    "desktop": Kind(
        "{who} is connected to {what} ({fd})",
        "move it yourself with migrate if it passes no descriptors there, or start it elsewhere with mosrun -b",
        "X11 and D-Bus have offered it to pass descriptors, which would end the connection after a move. So only its user moves it.",
    ),
    "unix-listener": Kind(
        "{who} offers a unix socket to others ({fd}, {what})",
        "stop the service, or run it at home; if only its own processes use it, say so: migrate --own-sockets, mosrun -S",
        "Other processes of this machine may connect to it by name. If only its own tree does, say so, and it can move.",
    ),
    "dotnet-diagnostics": Kind(
        "{who} listens for .NET's profilers and debuggers ({fd}, {what})",
        "start it with DOTNET_EnableDiagnostics=0",
        "Every .NET program does, also on named pipes, which would bring it home again after a move.",
    ),
    "abstract-socket": Kind(
        "{who} has a unix socket whose name is no file ({fd}, {what})",
        "stop the service, run it at home, or give the socket a name in the file system",
        "Others at home could use that name, and would not find it there.",
    ),
}


def opened(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield the obstacle, if any, that an open socket of any family presents."""
    s = f.socket
    assert s is not None
    if s.family in (socket.AF_INET, socket.AF_INET6):
        yield from _inet(scene, m, f, s)
    elif s.family != socket.AF_UNIX:
        yield Obstacle("socket", m, f"{_family(s.family)} socket", fd=f.fd)
    elif s.extra:
        yield Obstacle("socket-state", m, "a unix socket", s.extra, f.fd)
    elif s.bound and s.where.startswith("@"):
        yield Obstacle("abstract-socket", m, s.where, fd=f.fd)
    elif s.alias and not is_carried(scene, f):
        yield Obstacle("abstract-socket", m, s.alias, fd=f.fd)
    elif (s.listening or (s.bound and s.type == socket.SOCK_DGRAM)) and not _for_itself(scene, s.where):
        yield Obstacle("dotnet-diagnostics" if "/dotnet-diagnostic-" in s.where else "unix-listener", m, s.where, fd=f.fd)
    else:
        yield from _unix(scene, m, f, s.peer, s.where)


def is_in_network(f: OpenFile) -> bool:
    """Return whether the descriptor is a TCP or UDP socket."""
    s = f.socket
    return s is not None and s.family in (socket.AF_INET, socket.AF_INET6) and (s.type, s.protocol) in _CARRIED


def _inet(scene: TreeSnapshot, m: Member, f: OpenFile, s: Socket) -> Iterator[Obstacle]:
    kind = INET_TYPES.get(s.type, "network") if s.type == socket.SOCK_RAW or is_in_network(f) else PROTOCOLS.get(s.protocol, "network")
    what = f"a {kind} socket{f' ({s.where})' if s.where else ''}"
    if not is_in_network(f):
        yield Obstacle("multipath-tcp" if s.protocol == _MPTCP else "inet-socket", m, what, fd=f.fd)
    elif s.device:
        yield Obstacle("inet-socket", m, f"{what} bound to {s.device}", fd=f.fd)
    elif s.extra:
        yield Obstacle("socket-state", m, what, s.extra, f.fd)
    elif s.stalled:
        yield Obstacle("unaccepted", m, what, fd=f.fd)
    elif not scene.homes_network:
        yield Obstacle("hosts-network", m, what, fd=f.fd)
    elif others := scene.held.get(f.target):
        yield Obstacle("inet-shared", m, what, named(others), fd=f.fd)


def _for_itself(scene: TreeSnapshot, name: str) -> bool:
    """Whether this unix socket serves the tree's own processes alone."""
    return scene.own_sockets or own_sockets.KNOWN.search(name) is not None


def _family(number: int) -> str:
    return FAMILIES.get(number, f"a special (family {number})")


def is_carried(scene: TreeSnapshot, f: OpenFile) -> bool:
    """Return whether this Unix socket is a connection to a named service at home, which can be proxied from another node."""
    s = f.socket
    assert s is not None
    if s.family != socket.AF_UNIX or not s.peer or f"socket:[{s.peer}]" in scene.targets:
        return False
    if scene.guest:
        return f.target in scene.known_pipes
    return logs.is_log(s.where, s.type) or (bool(s.where) and not scene.held.get(f.target) and not desktop.ONLY_NEAR.search(s.where))


def _desktop(scene: TreeSnapshot, peer: int, where: str) -> str:
    if desktop.X11.search(where):
        return "an X server"
    bus = desktop.BUS.search(where) or any(h.comm in desktop.BUS_PROGRAMS for h in scene.held.get(f"socket:[{peer}]", []))
    return "D-Bus" if bus else ""


def _unix(scene: TreeSnapshot, m: Member, f: OpenFile, peer: int, where: str) -> Iterator[Obstacle]:
    if is_carried(scene, f):
        if not scene.guest and not scene.by_hand and (what := _desktop(scene, peer, where)):
            yield Obstacle("desktop", m, f"{what} at {where}", fd=f.fd)
        return
    co_holders = scene.held.get(f.target, [])
    if peer and f"socket:[{peer}]" not in scene.targets:
        at_other_end = scene.held.get(f"socket:[{peer}]", [])
        fallback = f"{where} (a process that stays)" if where else "a process that stays"
        yield Obstacle("unix-peer", m, named(at_other_end) if at_other_end else fallback, fd=f.fd)
    elif co_holders and not (f.socket and f.socket.is_spent):
        yield Obstacle("unix-peer", m, f"{named(co_holders)}, which has the same socket", fd=f.fd)
    elif peer and (theirs := scene.held.get(f"socket:[{peer}]")):
        yield Obstacle("unix-peer", m, f"{named(theirs)}, which has the other end too", fd=f.fd)
