"""Sockets."""

import array
import itertools
import os
import socket
import struct
import sys

from .common import Stops, directory, moves, refused, same, soon


def _pair(kind: int) -> Stops:
    a, b = socket.socketpair(socket.AF_UNIX, kind)
    while True:
        a.send(b"one"), a.send(b"two"), b.send(b"back")
        yield
        same(b.recv(3) + b.recv(3) + a.recv(9), b"onetwoback")
        same((a.type, b.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE)), (kind, kind))


@moves("pair of stream sockets with unread data (socketpair(2))")
def stream_pair() -> Stops:
    return _pair(socket.SOCK_STREAM)


@moves("pair of datagram sockets with unread data")
def datagram_pair() -> Stops:
    return _pair(socket.SOCK_DGRAM)


@moves("pair of seqpacket sockets with unread data")
def seqpacket_pair() -> Stops:
    return _pair(socket.SOCK_SEQPACKET)


@moves("descriptors in flight on a unix socket (SCM_RIGHTS) that the tree also has open")
def passed_descriptors() -> Stops:
    a, b = socket.socketpair()
    r, w = os.pipe()
    while True:
        socket.send_fds(a, [b"take"], [w])
        yield
        data, fds, _, _ = socket.recv_fds(b, 99, 9)
        same((data, len(fds)), (b"take", 1))
        os.write(fds[0], b"through it")
        os.close(fds[0])
        same(os.read(r, 99), b"through it")


@moves("descriptors in flight behind other data on a stream, which a plain read of that data would discard")
def descriptors_behind_data() -> Stops:
    a, b = socket.socketpair()
    pipe = os.pipe()
    while True:
        for fd in pipe:
            a.send(b"head" * 3000), a.send(b"er")
            socket.send_fds(a, [b"take"], [fd])
        yield
        for fd in pipe:
            same(b.recv(12002), b"head" * 3000 + b"er")
            data, fds, _, _ = socket.recv_fds(b, 99, 9)
            same((data, [os.fstat(got).st_ino for got in fds]), (b"take", [os.fstat(fd).st_ino]))
            os.close(fds[0])


@moves("both ends of a pipe that exist only in flight; for other objects see [limits.md](limits.md)")
def parked_descriptors() -> Stops:
    a, b = socket.socketpair()
    fds = list(os.pipe())
    while True:
        os.write(fds[1], b"unread")
        socket.send_fds(a, [b"take"], fds)
        for fd in fds:
            os.close(fd)
        yield
        fds = socket.recv_fds(b, 99, 9)[1]
        same(os.read(fds[0], 99), b"unread")


@moves("unix socket of which one direction is shut down, and one whose peer has closed")
def half_closed() -> Stops:
    a, b = socket.socketpair()
    a.shutdown(socket.SHUT_WR)
    c, d = socket.socketpair()
    d.close()
    while True:
        yield
        same((b.recv(9), c.recv(9)), (b"", b""))
        b.send(b"still open")
        same(a.recv(99), b"still open")


@moves("options of unix sockets: buffers, timeouts, sender credentials (SO_PASSCRED)")
def socket_options() -> Stops:
    a, b = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    a.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50000)
    a.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("qq", 77, 0))
    b.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    while True:
        yield
        same(a.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF), 100000)
        same(a.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16), struct.pack("qq", 77, 0))
        a.send(b"me")
        _, said, _, _ = b.recvmsg(9, 99)
        same([tuple(array.array("i", data)) for _, _, data in said], [(os.getpid(), os.getuid(), os.getgid())])


@moves("user and group of a unix socket's peer (SO_PEERCRED)")
def peer_credentials() -> Stops:
    pair = socket.socketpair()
    while True:
        yield
        for s in pair:
            same(struct.unpack("3i", s.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1:], (os.geteuid(), os.getegid()))


@moves("options of unix sockets: timestamps")
def socket_timestamps() -> Stops:
    a, b = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    b.setsockopt(socket.SOL_SOCKET, so_timestamp := 29, 1)
    while True:
        yield
        a.send(b"now")
        same([kind for _, kind, _ in b.recvmsg(9, 99)[1]], [so_timestamp])


_SERVICE = """
import os, socket, sys
s = socket.socket(socket.AF_UNIX, int(sys.argv[2]))
s.bind(sys.argv[1])
if s.type != socket.SOCK_DGRAM:
    s.listen()
print(flush=True)
if s.type != socket.SOCK_DGRAM:
    s, _ = s.accept()
s.settimeout(600)
while data := s.recv(99):
    print(data.decode(), flush=True)
    if s.type != socket.SOCK_DGRAM:
        s.send(data)
"""


def _service(kind: int) -> Stops:
    path = f"{directory()}/socket"
    said = os.open(f"{path}.said", os.O_RDWR | os.O_CREAT)
    if not os.fork():
        os.setsid()
        if os.fork():
            os._exit(0)
        for fd in (0, 2):
            os.dup2(os.open("/dev/null", os.O_RDWR), fd)
        os.dup2(said, 1)
        os.execv(sys.executable, [sys.executable, "-S", "-c", _SERVICE, path, str(kind)])
    os.wait()
    soon(lambda: os.pread(said, 99, 0))
    s = socket.socket(socket.AF_UNIX, kind)
    s.connect(path)
    for n in itertools.count():
        s.send(b"%d" % n)
        yield
        soon(lambda n=n: os.pread(said, 9999, 0).split()[-1:] == [b"%d" % n])
        if kind != socket.SOCK_DGRAM:
            same(s.recv(99), b"%d" % n)


@moves("connection to a service at home by a unix socket")
def service() -> Stops:
    return _service(socket.SOCK_STREAM)


@moves("datagram socket that sends to a service at home, as syslog(3) does")
def logger() -> Stops:
    return _service(socket.SOCK_DGRAM)


@refused("unix socket that others can connect to by its name", "unix-listener")
def named_listener() -> Stops:
    s = socket.socket(socket.AF_UNIX)
    s.bind(f"{directory()}/socket")
    s.listen()
    while True:
        yield


@refused("unix socket with an abstract name that listens", "abstract-socket")
def abstract_listener() -> Stops:
    s = socket.socket(socket.AF_UNIX)
    s.bind(f"\0object-{os.getpid()}")
    s.listen()
    while True:
        yield


@refused("unix datagram socket with an abstract name of the kernel's choice", "abstract-socket")
def autobound() -> Stops:
    s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    s.bind("")
    while True:
        yield


@refused("pair of stream sockets of which one was given an abstract name", "abstract-socket")
def abstract_pair() -> Stops:
    a, b = socket.socketpair()
    a.bind(f"\0pair-{os.getpid()}")
    while True:
        a.send(b"x")
        yield
        same(b.recv(9), b"x")


@moves("unix socket that is neither bound nor connected")
def idle_socket() -> Stops:
    s = socket.socket(socket.AF_UNIX)
    while True:
        yield
        same((s.getsockname(), os.fstat(s.fileno()).st_uid), ("", os.geteuid()))


@refused("netlink socket", "socket")
def netlink() -> Stops:
    s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0)
    while True:
        yield
        same(s.family, socket.AF_NETLINK)
