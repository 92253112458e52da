"""The TCP and UDP sockets of a process tree: finding and inspecting them, and closing them without notifying the peer."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import socket
import struct
import termios
from collections.abc import Callable, Collection, Container, Iterable
from typing import NamedTuple

from mig.kernel import libc, netlink, procfs
from mig.network.rules import Connection
from mig.os_errors import shortage

ESTABLISHED, SYN_SENT, SYN_RECV, FIN_WAIT1, FIN_WAIT2, TIME_WAIT, CLOSE, CLOSE_WAIT, LAST_ACK, LISTEN, CLOSING = range(1, 12)
REPAIR, REPAIR_OFF = 19, -1
"""The TCP_REPAIR socket option, and the value that leaves repair mode without sending a window probe."""
RECVERR = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""The level and number of IP_RECVERR and IPV6_RECVERR."""
MPTCP = 262
_V6ONLY, _FREEBIND = (socket.IPPROTO_IPV6, socket.IPV6_V6ONLY), (socket.IPPROTO_IP, 15)
_SO_PEERNAME, _SO_PROTOCOL, _SO_MEMINFO = 28, 38, 55
_MEMORY = struct.Struct("=I16xII4xI")
_MAPPED = "::ffff:"
_BY_FAMILY, _DESTROY = 20, 21
_CLOSING_STATES = 1 << FIN_WAIT1 | 1 << LAST_ACK | 1 << CLOSING
_ENDS = ((8, 4), (24, 6))
"""The offsets of address and port of each endpoint in a sock_diag message."""
_BACKLOG_AT = 24
"""The offset in ``struct tcp_info`` of a listener's number of unaccepted connections."""
_PROTOCOLS = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
OnUnix = Callable[[socket.socket, int, int], None]
"""Called for each unix socket that a scan passes, with a duplicate, the PID and the descriptor."""


class Memory(NamedTuple):
    """Bytes that the kernel charges to a socket (``SO_MEMINFO``), its own overhead included."""

    unread: int
    unsent: int
    """For TCP, the bytes that are not acknowledged yet."""
    attached: int
    """Bytes used by filters, keys, multicast memberships and the like."""
    drops: int
    """The number of packets that the socket has dropped."""

    @classmethod
    def of(cls, s: socket.socket) -> Memory:
        """Read the memory accounting of socket ``s``. Raises ``OSError``."""
        return cls._make(_MEMORY.unpack(s.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMORY.size)))


class Inet:
    """One TCP or UDP socket of a process, through a duplicate of its descriptor."""

    local = remote = ("", 0)
    state = CLOSE
    """The kernel's TCP state. Like the endpoints, it is as of the last :meth:`seen`."""
    connection: Connection | None = None
    """The socket's TCP connection; None if it is unconnected or UDP, which is matched by port."""
    was_reset = False
    """Whether the connection has a reset that its program has not seen (:mod:`mig.network.resets`)."""
    backlog: int | None = None
    """For a UDP socket that keeps up: its unread bytes that are due to moves (:mod:`mig.network.receive_buffers`)."""
    _was: object = None

    def __init__(self, sock: socket.socket, protocol: str, pid: int, fd: int) -> None:
        self.sock, self.protocol, self.kind = sock, protocol, (sock.family, sock.type)
        self.seen(pid, fd)

    def seen(self, pid: int, fd: int) -> None:
        """Refresh state and endpoints, and record that process ``pid`` (in our namespace) now has the socket open as ``fd``."""
        self.pid, self.fd = pid, fd
        state = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] if self.protocol == "tcp" else CLOSE
        try:
            other = self.sock.getpeername()
        except OSError:
            other = last_peer(self.sock) if state == SYN_SENT else None  # else it has no other end, or none any more
        if (now := (state, self.sock.getsockname(), other)) == self._was:
            return
        self._was, self.state, self.local = now, state, plain_address(now[1])
        if other is not None:
            self.remote = plain_address(other)
        elif self.protocol == "udp":
            self.remote = ("", 0)
        # without a remote port the other end has closed it: the kernel tells its name no more
        self.connection = Connection(self.protocol, self.local, self.remote) if state not in (CLOSE, LISTEN) and self.remote[1] else None

    @property
    def has_local_peer(self) -> bool:
        """Whether the other end is on the same machine, as far as the addresses tell."""
        return self.remote[0] in (self.local[0], "::1") or self.remote[0].startswith("127.")

    @property
    def peer(self) -> str:
        """The remote endpoint, formatted for a message."""
        return f"{self.remote[0]} port {self.remote[1]}"

    def silence(self) -> None:
        """Disconnect the socket without sending a packet, because the connection continues on another node."""
        with contextlib.suppress(OSError):  # it has ended by itself
            self.sock.setsockopt(socket.IPPROTO_TCP, REPAIR, 1)
            libc.disconnect(self.sock.fileno())
            self.sock.setsockopt(socket.IPPROTO_TCP, REPAIR, REPAIR_OFF)


def protocol_of(s: socket.socket) -> int:
    """Return the protocol with which an Internet socket is restored. Raises ``OSError``.

    A Multipath TCP listener, as Go makes them, becomes a TCP listener, to which its clients fall back.
    """
    protocol = s.getsockopt(socket.SOL_SOCKET, _SO_PROTOCOL)
    if protocol == MPTCP and s.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
        with contextlib.suppress(OSError):  # an older kernel does not tell these options
            s.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
            s.getsockopt(*(_V6ONLY if s.family == socket.AF_INET6 else _FREEBIND))
            return socket.IPPROTO_TCP
    return protocol


def unread(s: socket.socket) -> int:
    """Bytes that a read would return."""
    return int.from_bytes(fcntl.ioctl(s, termios.FIONREAD, bytes(4)), "little")


def has_error(s: socket.socket) -> bool:
    """Return whether a socket has a pending error, or entries in its error queue. Unlike ``SO_ERROR``, this clears nothing."""
    poll = select.poll()
    poll.register(s, 0)
    return any(events & select.POLLERR for _, events in poll.poll(0))


def last_peer(s: socket.socket) -> tuple[str, int] | None:
    """Return a socket's remote endpoint, even in SYN_SENT and CLOSE, where getpeername(2) fails."""
    length, address = (16, slice(4, 8)) if s.family == socket.AF_INET else (28, slice(8, 24))
    try:
        name = s.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, length)
    except OSError:  # it has none
        return None
    return socket.inet_ntop(s.family, name[address]), int.from_bytes(name[2:4], "big")


def plain_address(name: tuple[str, int] | tuple[str, int, int, int]) -> tuple[str, int]:
    """Address and port as packets have them: without a scope, and IPv4 for an IPv4-mapped address."""
    host = name[0].partition("%")[0]
    return (host[len(_MAPPED) :] if host.startswith(_MAPPED) else host), name[1]


def held_ports(fd: int) -> list[tuple[str, int]]:
    """Return the endpoints that a socket keeps others from binding, if it is a TCP socket that is only bound. ``::`` means IPv6 only."""
    s = socket.socket(fileno=fd)
    try:
        if s.family not in (socket.AF_INET, socket.AF_INET6) or s.getsockopt(socket.SOL_SOCKET, _SO_PROTOCOL) != socket.IPPROTO_TCP:
            return []
        address, port = plain_address(s.getsockname())
        is_shared = s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR) or s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT)
        if is_shared or not port or last_peer(s) or s.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != CLOSE:
            return []
        is_dual = address == "::" and not s.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
        return [(address, port), *[("0.0.0.0", port)] * is_dual]
    finally:
        s.detach()


def of_tree(pids: Iterable[int]) -> dict[int, Inet]:
    """Return the TCP and UDP sockets of these processes, by inode. The caller closes them."""
    return among(procfs.targets(pids), {})


def has_udp(pids: Iterable[int]) -> bool:
    """Return whether one of these processes has a UDP socket with a port."""
    close(its := of_tree(pids).values())
    return any_udp(its)


def any_udp(its: Iterable[Inet]) -> bool:
    """Return whether one of these is a UDP socket with a port."""
    return any(s.protocol == "udp" and s.local[1] for s in its)


def among(targets: procfs.Targets, known: dict[int, Inet], on_unix: OnUnix | None = None) -> dict[int, Inet]:
    """Return the TCP and UDP sockets among these descriptors, by inode. Those in ``known`` are reused, or closed if they are gone.

    Raises ``OSError`` if descriptors run out, because a connection that was missed would stay active during the dump.
    """
    found: dict[int, Inet] = {}
    others = set[int]()
    for pid, its in targets.items():
        for fd, target in its.items():
            if not target.startswith("socket:[") or (ino := int(target[8:-1])) in found or ino in others:
                continue
            if one := known.get(ino):
                one.seen(pid, fd)
                found[ino] = one
                continue
            try:
                if one := _copy(pid, fd, on_unix):
                    found[os.fstat(one.sock.fileno()).st_ino] = one  # the number may be another socket's by now
                else:
                    others.add(ino)
            except OSError as e:
                if shortage(e):  # else it was closed meanwhile
                    close(s for ino, s in found.items() if ino not in known)
                    raise
    close(s for ino, s in known.items() if ino not in found)
    return found


def ended(its: Iterable[Inet]) -> set[Connection]:
    """Return the TCP connections of these sockets that have reached the CLOSE state."""
    closed = [s for s in its if s.protocol == "tcp" and s.state == CLOSE]
    return {Connection("tcp", s.local, plain_address(peer)) for s in closed if (peer := last_peer(s.sock))}


def listening(its: Iterable[Inet]) -> list[int]:
    """Return the ports on which these sockets listen."""
    return sorted({s.local[1] for s in its if s.state == LISTEN})


def _copy(pid: int, fd: int, on_unix: OnUnix | None = None) -> Inet | None:
    copy = libc.pidfd_getfd(pid, fd)
    try:
        sock = socket.socket(fileno=copy)
    except OSError:  # the number is that of something else now
        os.close(copy)
        raise
    if sock.family in (socket.AF_INET, socket.AF_INET6) and (name := _PROTOCOLS.get(protocol_of(sock))):
        return Inet(sock, name, pid, fd)
    with sock:
        if on_unix is not None and sock.family == socket.AF_UNIX:
            on_unix(sock, pid, fd)
    return None


def end_repairs(pids: Iterable[int]) -> None:
    """Take these processes' sockets out of repair mode after their dumper died, or data written to them would never be sent."""
    its = of_tree(pids).values()
    for s in its:
        if s.protocol == "tcp" and s.sock.getsockopt(socket.IPPROTO_TCP, REPAIR):
            s.sock.setsockopt(socket.IPPROTO_TCP, REPAIR, REPAIR_OFF)
    close(its)


def close(sockets: Iterable[Inet]) -> None:
    """Close our duplicates of these sockets."""
    for s in sockets:
        s.sock.close()


def descriptors(pid: int) -> list[int]:
    """Return the descriptors of a process that are TCP or UDP sockets."""
    found = []
    for fd, d in procfs.descriptors(pid).items():
        if d.target.startswith("socket:["):
            with contextlib.suppress(OSError):
                if (s := _copy(pid, fd)) is not None:
                    s.sock.close()
                    found.append(fd)
    return found


def unaccepted(listener: socket.socket) -> int:
    """Return the number of connections in a listener's accept queue."""
    return int.from_bytes(listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG_AT + 4)[_BACKLOG_AT:], "little")


def closing(pid: int) -> list[Connection]:
    """Return the orphaned connections in the network namespace of ``pid`` whose remaining data or FIN the kernel is still sending.

    Takes some milliseconds if the namespace has any connection.
    """
    return list(unacknowledged(pid))


def undelivered(pid: int) -> list[Connection]:
    """Return the orphaned connections in the network namespace of ``pid`` that have unacknowledged data."""
    return [connection for connection, size in unacknowledged(pid).items() if size]


def unacknowledged(pid: int) -> dict[Connection, int]:
    """Return the connections of :func:`closing`, each with the number of bytes that its peer has yet to acknowledge."""
    return {o.connection: max(0, o.unsent - 1) for o in _orphans(pid, _CLOSING_STATES)} if in_use(pid, "TCP") else {}  # 1 is the FIN


class Diagnosed(NamedTuple):
    """A TCP socket as sock_diag(7) reports it."""

    connection: Connection
    state: int
    unsent: int
    """Bytes that are not acknowledged yet."""
    inode: int
    """The socket's inode; 0 if no process has it open."""

    @classmethod
    def of(cls, m: bytes) -> Diagnosed:
        """Parse a ``struct inet_diag_msg``."""
        size = 4 if m[0] == socket.AF_INET else 16
        ends = [plain_address((socket.inet_ntop(m[0], m[at : at + size]), int.from_bytes(m[p : p + 2], "big"))) for at, p in _ENDS]
        return cls(Connection("tcp", *ends), m[1], int.from_bytes(m[60:64], "little"), int.from_bytes(m[68:72], "little"))


def _orphans(pid: int, states: int) -> list[Diagnosed]:
    """Return the TCP sockets that no process has open and whose state is in the bit mask ``states``."""
    with contextlib.closing(netlink.Netlink(netlink.SOCK_DIAG, pid)) as link:
        requests = [struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, 0, states) for family in (socket.AF_INET, socket.AF_INET6)]
        return [d for request in requests for _, m in link.dump(_BY_FAMILY, request) if not (d := Diagnosed.of(m)).inode]


def look_up(link: socket.socket, c: Connection) -> Diagnosed | None:
    """Find the socket of one connection through the sock_diag socket ``link``, without a scan of the whole table."""
    link.send(netlink.packed([(_BY_FAMILY, netlink.REQUEST, _request_for(c))]))
    answer = link.recv(8192)
    return None if int.from_bytes(answer[4:6], "little") == netlink.ERROR else Diagnosed.of(answer[16:])


def _request_for(c: Connection) -> bytes:
    family, size = (socket.AF_INET6, 16) if ":" in c.local[0] else (socket.AF_INET, 4)
    ends = [socket.inet_pton(family, host) + bytes(16 - size) for host, _ in (c.local, c.remote)]
    which = struct.pack(">HH", c.local[1], c.remote[1]) + b"".join(ends) + bytes(4) + b"\xff" * 8
    return struct.pack("=BBBxI", family, socket.IPPROTO_TCP, 0, 0xFFFFFFFF) + which


def destroy_leftovers(own: Iterable[Connection], ports: Container[int]) -> None:
    """Destroy leftover sockets that would keep a restore from binding these connections and ports.

    They are orphans of a killed copy, and TIME_WAIT sockets, which block a port for a minute for programs without ``SO_REUSEADDR``. The
    packet rules drop whatever they send (:mod:`mig.network.rules`).
    """
    _destroy(set(closing(os.getpid())).intersection(own) | _in_time_wait(ports))


def end_time_waits(ports: Container[int]) -> None:
    """Destroy the TIME_WAIT sockets at these ports, as far as the kernel can. Takes some milliseconds."""
    with contextlib.suppress(OSError):
        _destroy(_in_time_wait(ports))


def _in_time_wait(ports: Container[int]) -> set[Connection]:
    return {o.connection for o in _orphans(os.getpid(), 1 << TIME_WAIT) if o.connection.local[1] in ports}


def _destroy(left: Collection[Connection]) -> None:
    if not left:
        return
    link = netlink.Netlink(netlink.SOCK_DIAG)
    try:
        for c in left:
            with contextlib.suppress(OSError):  # gone by now, or a kernel that cannot
                link.change([(_DESTROY, netlink.REQUEST | netlink.ACK, _request_for(c))], "a socket")
    finally:
        link.close()


def in_use(pid: int, *protocols: str) -> bool:
    """Whether anybody in the network namespace of ``pid`` has a connection, or a port, of ``TCP`` or ``UDP`` (default: of either)."""
    for name in ("sockstat", "sockstat6"):
        with contextlib.suppress(FileNotFoundError), open(f"/proc/{pid}/net/{name}") as f:
            for line in f:
                word, _, figures = line.partition(": inuse ")
                if word.rstrip("6") in (protocols or ("TCP", "UDP")) and figures.split()[0] != "0":
                    return True
    return False


def half_open(pid: int, ports: Iterable[int]) -> bool:
    """Return whether a handshake to one of these ports is in progress in the network namespace of ``pid``.

    The kernel scans its whole table, which takes some milliseconds, so avoid calling this while a guest is frozen.
    """
    wanted = set(ports)
    if not wanted:
        return False
    link = netlink.Netlink(netlink.SOCK_DIAG, pid)
    try:
        for family in (socket.AF_INET, socket.AF_INET6):
            request = struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, 0, 1 << SYN_RECV)
            if any(int.from_bytes(answer[4:6], "big") in wanted for _, answer in link.dump(_BY_FAMILY, request)):
                return True
        return False
    finally:
        link.close()
