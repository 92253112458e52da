"""Processes that wait in a write, and the pipes and sockets that they write to."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator

import pytest

from mig import losses
from mig.kernel import procfs
from tests.support.kernel.deputy_lab import Start, Target
from tests.support.waiting import until

WRITER = """
import ctypes, fcntl, os, socket, sys, termios
w, how, n = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
data = bytes(i * 7 % 251 for i in range(n))
parts = [data[:70001], b"", data[70001:]]
if how == "/dev/tty":
    os.setsid()
    fcntl.ioctl(w, termios.TIOCSCTTY, 0)
    os.dup2(os.open(how, os.O_WRONLY), w)
s = socket.socket(fileno=w) if how.startswith("send") else None
if how == "no_new_privs":
    ctypes.CDLL(None).prctl(38, 1, 0, 0, 0)
os.setuid(1000)
print("up", flush=True)
calls = {"writev": lambda: os.writev(w, parts), "send": lambda: s.send(data), "sendmsg": lambda: s.sendmsg(parts)}
print(calls.get(how, lambda: os.write(w, data))(), flush=True)
"""


def data(n: int) -> bytes:
    return bytes(i * 7 % 251 for i in range(n))


@pytest.fixture(autouse=True)
def no_earlier_losses() -> None:
    losses.take()


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    r, w = os.pipe()
    yield r, w
    os.close(r)


def writer(start: Start, pipe: tuple[int, int], how: str, n: int) -> Target:
    """One that waits in its write, of which the pipe holds the beginning."""
    w = pipe[1]
    t = start(WRITER, str(w), how, str(n), pass_fds=[w])
    os.close(w)
    until(lambda: (c := procfs.syscall(t.pid, t.pid)) is not None and c.nr in (1, 20, 44, 46) and c.args[0] == w, "in its write")
    return t


def read(r: int, n: int = 1 << 30) -> bytes:
    """Up to ``n`` bytes, or all until the writer has ended."""
    out = bytearray()
    while len(out) < n and (piece := os.read(r, min(n - len(out), 1 << 16))):
        out += piece
    return bytes(out)


def connection(kind: str) -> tuple[socket.socket, socket.socket]:
    """The receiving and the sending end, with small buffers."""
    if kind == "unix":
        return socket.socketpair()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        sending = socket.create_connection(listener.getsockname())
        sending.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        return listener.accept()[0], sending


def blocked(t: Target, nr: int) -> None:
    until(lambda: (c := procfs.syscall(t.pid, t.pid)) is not None and c.nr == nr, "in its call")
