"""Unix sockets with descriptors in flight, and TCP on loopback."""

import contextlib
import os
import select
import socket
import struct

from random_calls.descriptors import has_room, poll, settle
from random_calls.step import action, descriptors, observer

UNIX = "stream", "dgram", "seqpacket"
OPTIONS = {
    socket.SO_RCVLOWAT: (1, 5), socket.SO_KEEPALIVE: (0, 1), socket.SO_PRIORITY: (0, 3),
    socket.SO_BROADCAST: (0, 1), socket.SO_OOBINLINE: (0, 1),
}  # fmt: skip


@contextlib.contextmanager
def borrowed(fd):
    s = socket.socket(fileno=fd)
    try:
        yield s
    finally:
        s.detach()


def option(fd, name):
    with borrowed(fd) as s:
        return s.getsockopt(socket.SOL_SOCKET, name)


def is_connected(fd):
    with borrowed(fd) as s:
        return s.getpeername() is not None


def _add(step, *ends):
    for s in ends:
        s.setblocking(False)
    step.add(*(s.detach() for s in ends))


@observer
def observe(step):
    for _, fd in sorted(descriptors.items()):
        if fd.kind in (*UNIX, "tcp"):
            if fd.kind in ("stream", "seqpacket"):
                step.call(is_connected, fd)
            step.call(lambda fd: [option(fd, name) for name in OPTIONS], fd, name="options")


@action("all", 0)
def take_errors(step):
    """A move waits for a unix socket's error to be read."""
    for _, fd in sorted(descriptors.items()):
        if fd.kind in UNIX:
            step.call(option, fd, socket.SO_ERROR)
        settle(fd)


@action("unix", 4)
def pair(step):
    _add(step, *socket.socketpair(socket.AF_UNIX, step.choice((socket.SOCK_STREAM, socket.SOCK_DGRAM, socket.SOCK_SEQPACKET))))


@action("tcp", 3)
def connection(step):
    family, host = step.choice(((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")))
    with socket.create_server((host, 0), family=family) as listener:
        ends = socket.socket(family), listener
        ends[0].connect(listener.getsockname())
        ends = ends[0], listener.accept()[0]
    for s in ends:
        s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    _add(step, *ends)


@action("sockets", 2)
def shut_down(step):
    def shutdown(fd, how):
        with borrowed(fd) as s:
            s.shutdown(how)

    fd = step.pick(*UNIX, "tcp")
    if fd.kind == "tcp" and poll(fd) & select.POLLRDHUP:
        return  # the result tells whether the kernel still has the socket of a peer that has closed
    step.call(shutdown, fd, step.randrange(3))
    settle(fd)


@action("sockets", 2)
def set_option(step):
    def setsockopt(fd, name, value):
        with borrowed(fd) as s:
            s.setsockopt(socket.SOL_SOCKET, name, value)

    step.call(setsockopt, step.pick(*UNIX, "tcp"), name := step.choice(list(OPTIONS)), step.choice(OPTIONS[name]))


@action("sockets", 2)
def peek(step):
    def recv_peek(fd, size):
        with borrowed(fd) as s:
            return s.recv(size, socket.MSG_PEEK)

    step.call(recv_peek, step.pick(*UNIX, "tcp"), step.choice((1, 8, 10000)))


@action("passing", 4)
def send_descriptors(step):
    def sendmsg(fd, data, fds):
        with borrowed(fd) as s:
            return socket.send_fds(s, [data], fds)

    carrier, fds = step.pick(*UNIX), [step.pick() for _ in range(step.randint(1, 2))]
    # a cycle would last until the next garbage collection
    if has_room(carrier) and all(fd.kind not in UNIX or fd.origin > carrier.origin for fd in fds):
        step.call(sendmsg, carrier, step.data((1, 10)), fds)


@action("passing", 4)
def receive_descriptors(step):
    def recvmsg(fd, size):
        with borrowed(fd) as s:
            data, control, flags, _ = s.recvmsg(size, 64)
        return data, [number for _, _, packed in control for (number,) in struct.iter_unpack("i", packed)], flags

    if (got := step.call(recvmsg, step.pick(*UNIX), step.choice((1, 10000, 10000)))) and got[1]:
        step.add(*got[1])
        for fd in got[1]:
            os.set_inheritable(fd, False)
