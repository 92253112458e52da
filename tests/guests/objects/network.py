"""TCP and UDP sockets.  Both ends are the tree's."""

import contextlib
import ctypes
import itertools
import os
import select
import socket
import struct

from .common import Stops, moves, refused, same, soon

LOOPBACK = "127.0.0.1"
SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
FIN_WAIT2, CLOSE = 5, 7


def pair(host: str = LOOPBACK, family: int = socket.AF_INET) -> tuple[socket.socket, socket.socket]:
    """Two connected sockets of TCP."""
    with socket.create_server((host, 0), family=family) as listener:
        a = socket.create_connection(listener.getsockname()[:2])
        b, _ = listener.accept()
    return a, b


def talk(a: socket.socket, b: socket.socket) -> None:
    """In both directions."""
    a.sendall(b"there")
    same(b.recv(99), b"there")
    b.sendall(b"back")
    same(a.recv(99), b"back")


@moves("TCP connection")
def connection() -> Stops:
    a, b = pair()
    names = a.getsockname(), a.getpeername(), b.getsockname(), b.getpeername()
    while True:
        yield
        same((a.getsockname(), a.getpeername(), b.getsockname(), b.getpeername()), names)
        talk(a, b)


@moves("TCP connection over IPv6")
def connection6() -> Stops:
    a, b = pair("::1", socket.AF_INET6)
    while True:
        yield
        talk(a, b)


@moves("TCP connection with unread data")
def unread() -> Stops:
    a, b = pair()
    data = os.urandom(300_000)
    while True:
        a.sendall(data)
        b.sendall(data[:1000])
        yield
        got = b""
        while len(got) < len(data):
            got += b.recv(1 << 16)
        same(got == data, True)
        same(a.recv(9999), data[:1000])


def fill(s: socket.socket) -> bytes:
    """Send until the peer's receive buffer and our send buffer are full; returns what was sent."""
    s.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
    data, sent = os.urandom(1 << 20), 0
    with contextlib.suppress(BlockingIOError):
        while sent < len(data):
            sent += s.send(data[sent : sent + 4000], socket.MSG_DONTWAIT)
    return data[:sent]


def state(s: socket.socket) -> int:
    """Of TCP."""
    return s.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]


def connected_to(listener: socket.socket) -> tuple[socket.socket, socket.socket]:
    """The client's end and the server's."""
    return socket.create_connection(listener.getsockname()[:2]), listener.accept()[0]


def listeners() -> list[socket.socket]:
    """One of each family, whose connections have receive buffers that do not grow."""
    both = [socket.create_server((LOOPBACK, 0)), socket.create_server(("::1", 0), family=socket.AF_INET6)]
    for s in both:
        s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 50_000)
    return both


@moves("TCP connections to its own listener, with full buffers in both directions")
def full() -> Stops:
    listening = listeners()
    pairs = [connected_to(s) for s in listening]
    while True:
        pairs[2:] = [connected_to(s) for s in listening]  # two come from home, two are made where it is
        sent = [(reader, fill(writer)) for a, b in pairs for writer, reader in ((a, b), (b, a))]
        yield
        for reader, data in sent:
            same(reader.recv(len(data), socket.MSG_WAITALL) == data, True)
        for s in (*pairs[2], *pairs[3]):
            s.close()


@moves("TCP connection whose peer was closed with unsent data")
def closed_with_data() -> Stops:
    listening = listeners()
    while True:
        sent = []
        for s in listening:
            for writer, reader in (connected_to(s), connected_to(s)[::-1]):
                with writer:
                    sent.append((reader, fill(writer)))
        yield
        for reader, data in sent:
            with reader:
                same(reader.recv(len(data) + 1, socket.MSG_WAITALL) == data, True)


@moves("TCP connection that was reset, with the error still pending")
def reset() -> Stops:
    listening, ended = listeners(), []
    while True:
        due = []
        for s, data, in_order in itertools.product(listening, (b"", b"part"), (False, True)):
            a, b = connected_to(s)
            with b:
                b.sendall(data)
                if in_order:
                    b.shutdown(socket.SHUT_WR)
                    soon(lambda: state(b) == FIN_WAIT2)  # noqa: B023
                same(a.recv(len(data), socket.MSG_PEEK) if data else b"", data)
                b.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            soon(lambda: state(a) == CLOSE)  # noqa: B023
            due.append((a, data, b"" if in_order else "reset"))
        yield
        for a, data, end in due:
            ended.append(a)  # it stays open, and comes home
            same(a.recv(99) if data else b"", data)
            try:
                same(a.recv(99), end)
            except ConnectionResetError:
                same("reset", end)


@moves("TCP socket that is still connecting; socket with a classic BPF filter", root=True)
def connecting() -> Stops:
    listener, drop_all = socket.create_server((LOOPBACK, 0)), ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    while True:
        listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))
        with socket.socket() as a:
            a.setblocking(False)
            a.connect_ex(listener.getsockname())
            yield
            listener.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)  # fails without one
            select.select([], [a], [])
            same(a.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), 0)
            a.setblocking(True)
            with listener.accept()[0] as b:
                talk(a, b)


@moves("half-closed TCP connection")
def half_closed() -> Stops:
    a, b = pair()
    a.sendall(b"last")
    a.shutdown(socket.SHUT_WR)
    said = b""
    while True:
        yield
        said += b.recv(99)
        same(said, b"last")
        same(b.recv(99), b"")
        b.sendall(b"more")
        same(a.recv(99), b"more")


@moves("listening TCP socket, its new connections, and one that both ends have closed")
def listener() -> Stops:
    s = socket.create_server((LOOPBACK, 0))
    where = s.getsockname()
    while True:
        yield
        same(s.getsockname(), where)
        with socket.create_connection(where) as a:
            b, _ = s.accept()
            with b:
                talk(a, b)


@moves("socket that listens for IPv6 and IPv4")
def both_families() -> Stops:
    s = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    port = s.getsockname()[1]
    while True:
        yield
        for host in (LOOPBACK, "::1"):
            with socket.create_connection((host, port)) as a:
                b, _ = s.accept()
                with b:
                    talk(a, b)


@moves("several sockets that listen on one port (SO_REUSEPORT)")
def reuse_port() -> Stops:
    first = socket.create_server((LOOPBACK, 0), reuse_port=True)
    others = [socket.create_server(first.getsockname(), reuse_port=True) for _ in range(2)]
    while True:
        yield
        for _ in range(4):
            with socket.create_connection(first.getsockname()) as a:
                ready, _, _ = select.select([first, *others], [], [])
                b, _ = ready[0].accept()
                with b:
                    talk(a, b)


@moves("UDP sockets")
def datagrams() -> Stops:
    a, b, c = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(3))
    a.bind((LOOPBACK, 0))
    b.connect(a.getsockname())
    a.connect(b.getsockname())
    names = a.getsockname(), b.getsockname()
    c.bind(("", 0))
    while True:
        yield
        same((a.getsockname(), b.getsockname()), names)
        b.send(b"there")
        same(a.recv(99), b"there")
        a.send(b"back")
        same(b.recv(99), b"back")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as new:
            new.sendto(b"hello", (LOOPBACK, c.getsockname()[1]))
            said, who = c.recvfrom(99)
            same((said, who[1]), (b"hello", new.getsockname()[1]))


@moves("unread UDP datagrams")
def unread_datagrams() -> Stops:
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    s.bind(("", 0))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        while True:
            for i in range(5):
                other.sendto(b"%d" % i * 100, (LOOPBACK, s.getsockname()[1]))
            where = other.getsockname()[1]
            yield
            for i in range(5):
                data, who = s.recvfrom(9999)
                same((data, who), (b"%d" % i * 100, (LOOPBACK, where)))


@moves("unread datagram from another sender than the one to which the socket was then connected")
def connected_later() -> Stops:
    while True:
        with socket.socket(type=socket.SOCK_DGRAM) as ours, socket.socket(type=socket.SOCK_DGRAM) as early:
            ours.bind(("127.0.0.1", 0))
            early.sendto(b"early", ours.getsockname())
            ours.recv(9, socket.MSG_PEEK)
            ours.connect(("127.0.0.1", 9))
            yield
            same((ours.recvfrom(9), ours.getpeername()), ((b"early", ("127.0.0.1", early.getsockname()[1])), ("127.0.0.1", 9)))


@moves("unread datagrams from both families in one socket, empty ones too")
def unread_of_both_families() -> Stops:
    s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    s.bind(("::", 0))
    v4, v6 = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    while True:
        sent = []
        for other, host, seen_as in ((v4, LOOPBACK, f"::ffff:{LOOPBACK}"), (v6, "::1", "::1")):
            for data in (b"one", b"", os.urandom(1001)):
                before = s.getsockopt(socket.SOL_SOCKET, 55, 4)  # SO_MEMINFO
                other.sendto(data, (host, s.getsockname()[1]))
                soon(lambda: s.getsockopt(socket.SOL_SOCKET, 55, 4) != before)  # noqa: B023
                sent.append((data, (seen_as, other.getsockname()[1], 0, 0)))
        yield
        same([s.recvfrom(9999, socket.MSG_DONTWAIT) for _ in sent], sent)


TCP_NOTSENT_LOWAT = 25  # the tests import this module too, and conda's Python lacks it
OPTIONS = {
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE): 1, (socket.SOL_SOCKET, socket.SO_REUSEADDR): 1, (socket.SOL_SOCKET, socket.SO_OOBINLINE): 1,
    (socket.SOL_SOCKET, socket.SO_RCVLOWAT): 3, (socket.IPPROTO_IP, socket.IP_TTL): 33, (socket.IPPROTO_IP, socket.IP_TOS): 0x10,
    (socket.SOL_SOCKET, socket.SO_PRIORITY): 4, (socket.IPPROTO_TCP, socket.TCP_NODELAY): 1, (socket.IPPROTO_TCP, socket.TCP_KEEPCNT): 5,
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE): 77, (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL): 7,
    (socket.IPPROTO_TCP, socket.TCP_SYNCNT): 3,
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT): 123_000, (socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT): 65536,
    (socket.IPPROTO_TCP, socket.TCP_LINGER2): 9,
}  # fmt: skip


@moves("options of a TCP connection")
def options() -> Stops:
    a, b = pair()
    for (level, name), value in OPTIONS.items():
        a.setsockopt(level, name, value)
    a.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 100_000)
    a.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\5\0\0\0")
    size = a.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
    while True:
        yield
        same({k: a.getsockopt(*k) for k in OPTIONS}, OPTIONS)
        same(a.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF), size)
        same(a.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8), b"\1\0\0\0\5\0\0\0")
        talk(a, b)


@moves("options of UDP and listening sockets: ancillary data, fragmentation, segment size, transmit times")
def rare_options() -> Stops:
    datagrams, listener = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM), socket.create_server((LOOPBACK, 0))
    flags = {socket.SOL_SOCKET: (44, 45), socket.IPPROTO_IP: (23, 25, 26), socket.IPPROTO_IPV6: (2, 8, 11, 31, 53, 58, 62, 73, 74, 77)}
    values = {(datagrams, level, name): struct.pack("i", 1) for level, names in flags.items() for name in names}
    values[datagrams, socket.SOL_SOCKET, 61] = struct.pack("ii", 1, 2)  # SO_TXTIME
    values[datagrams, socket.IPPROTO_IP, socket.IP_MULTICAST_IF] = socket.inet_aton(LOOPBACK)
    values[datagrams, socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF] = struct.pack("i", 1)
    values[listener, socket.IPPROTO_TCP, socket.TCP_MAXSEG] = struct.pack("i", 1300)
    for (s, level, name), value in values.items():
        s.setsockopt(level, name, value)
    while True:
        yield
        same([key[1:] for key, value in values.items() if key[0].getsockopt(*key[1:], len(value)) != value], [])


@moves("TCP and UDP sockets that have no address yet, or only a port")
def unconnected() -> Stops:
    free, bound, datagram = socket.socket(), socket.socket(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    bound.bind((LOOPBACK, 0))
    where = bound.getsockname()
    while True:
        yield
        same((free.getsockname()[1], datagram.getsockname()[1], bound.getsockname()), (0, 0, where))


@refused("TCP connection that its server does not accept", "unaccepted")
def unaccepted() -> Stops:
    listener = socket.create_server((LOOPBACK, 0))
    with socket.create_connection(listener.getsockname()):
        while True:
            yield


@refused("socket with a multicast membership, a TCP-MD5 key, kernel TLS or an eBPF filter", "socket-state")
def multicast() -> Stops:
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    s.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton("239.1.2.3") + socket.inet_aton(LOOPBACK))
    while True:
        yield


@refused("raw socket", "inet-socket", root=True)
def raw() -> Stops:
    s = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    while True:
        yield
        same(s.type, socket.SOCK_RAW)


@refused("socket that is bound to an interface", "inet-socket", root=True)
def bound_to_card() -> Stops:
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    while True:
        yield
        same(s.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16), b"lo\0")
