"""Which connections are plain, and that to read one changes nothing of it."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import select
import socket
import struct
from collections.abc import Callable, Iterator

import pytest

from mig.kernel import procfs
from mig.network import plain, sockets

Pair = tuple[socket.socket, socket.socket]
_ATTACH_FILTER, _LET_ALL_IN = 26, struct.pack("=HBBI", 6, 0, 0, 0xFFFF)


@pytest.fixture
def pairs() -> Iterator[list[Pair]]:
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        made = []
        for _ in range(plain.FEW):
            other = stack.enter_context(socket.create_connection(listener.getsockname()))
            made.append((stack.enter_context(listener.accept()[0]), other))
        yield made


@contextlib.contextmanager
def looked() -> Iterator[tuple[dict[int, sockets.Inet], dict[int, list[plain.Watch]]]]:
    targets = procfs.targets([os.getpid()])
    its = sockets.among(targets, {})
    try:
        yield its, plain.choose(its, targets)
    finally:
        sockets.close(its.values())


def inode(s: socket.socket) -> int:
    return os.fstat(s.fileno()).st_ino


def unread(s: socket.socket, other: socket.socket) -> None:
    other.sendall(b"x")
    select.select([s], [], [])


def unsent(s: socket.socket, _: socket.socket) -> None:
    with contextlib.suppress(BlockingIOError):
        while True:
            s.send(bytes(1 << 20), socket.MSG_DONTWAIT)


def filtered(s: socket.socket, _: socket.socket) -> None:
    program = ctypes.create_string_buffer(_LET_ALL_IN)
    s.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


ODD = {
    "unread": unread, "unsent": unsent, "filtered": filtered,
    "deaf": lambda s, _: s.shutdown(socket.SHUT_RD),
    "dumb": lambda s, _: s.shutdown(socket.SHUT_WR),
    "marked": lambda s, _: s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 5),
    "on one card": lambda s, _: s.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo"),
}  # fmt: skip


@pytest.mark.parametrize("spoil", ODD.values(), ids=ODD)
def test_what_has_more_to_it_is_left_to_criu(pairs: list[Pair], spoil: Callable[[socket.socket, socket.socket], None]) -> None:
    spoil(*pairs[0])
    with looked() as (_, chosen):
        assert [inode(s) in chosen for s, _ in pairs] == [False] + [True] * (plain.FEW - 1)


def test_a_byte_that_comes_after_the_choice_is_not_left_behind(pairs: list[Pair]) -> None:
    s, other = pairs[0]
    with looked() as (its, chosen):
        unread(s, other)
        with pytest.raises(plain.NotPlain):
            list(plain.save([(its[inode(s)], chosen[inode(s)])]))
    s.sendall(b"y")
    assert (s.recv(9), other.recv(9), s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)) == (b"x", b"y", 1)


def test_one_that_was_left_in_repair_speaks_again(pairs: list[Pair]) -> None:
    s, other = pairs[0]
    s.setsockopt(socket.IPPROTO_TCP, sockets.REPAIR, 1)
    sockets.end_repairs([os.getpid()])
    s.sendall(b"y")
    assert other.recv(9) == b"y"


def test_none_is_overlooked_for_lack_of_descriptors(pairs: list[Pair]) -> None:
    targets, limits = procfs.targets([os.getpid()]), resource.getrlimit(resource.RLIMIT_NOFILE)
    free = sorted(set(range(max(targets[os.getpid()]) + len(pairs))) - targets[os.getpid()].keys())
    resource.setrlimit(resource.RLIMIT_NOFILE, (free[3], limits[1]))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            sockets.among(targets, {})
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
