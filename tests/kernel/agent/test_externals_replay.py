"""All that a guest shares with home is put back to a mark together."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess

import pytest

from mig.agent.listener import KeeperListener
from mig.agent.resources.externals import Externals
from mig.channels.cell_pipe import cell_pipe
from mig.channels.sockets import SocketEnd
from mig.errors import MoveFailed
from mig.inspect.facts import gather
from mig.model import External
from tests.support.kernel.channels_lab import Reader, connection, in_loop, until, write_all


class Board(KeeperListener):
    """Has the connections that a test gives it."""

    def __init__(self) -> None:
        self.made: dict[int, socket.socket] = {}

    def take(self, epoch: int, external: int) -> socket.socket | None:
        """As :meth:`KeeperListener.take`."""
        return self.made.pop(external, None)


@in_loop
async def test_pipes_go_on_and_connections_that_were_used_are_over() -> None:
    in_r, in_w = os.pipe()
    out_r, out_w = os.pipe()
    services = [socket.socketpair() for _ in range(3)]
    theirs = [s.fileno() for s, _ in services]
    guest = subprocess.Popen(["sleep", "1000"], stdin=in_r, stdout=out_w, pass_fds=theirs)
    try:
        await _go_through(guest.pid, services, theirs, in_w, out_r, (in_r, out_w))
    finally:
        guest.kill()
        guest.wait()


async def _go_through(
    pid: int, services: list[tuple[socket.socket, socket.socket]], theirs: list[int], in_w: int, out_r: int, guests_ends: tuple[int, int]
) -> None:
    told: list[tuple[int, int, str]] = []
    closed: list[int] = []
    externals = Externals(
        pid,
        lambda holders: closed.extend(fd for _, fd in holders),
        lambda on: None,
        lambda *what: told.append(what),
    )
    shared = [(0, "pipe", "r"), (1, "pipe", "w"), *((fd, "socket", "") for fd in theirs)]
    facts = gather(pid)
    facts.externals = [External(fd, kind, os.readlink(f"/proc/{pid}/fd/{fd}"), way, [[pid, fd]]) for fd, kind, way in shared]
    externals.open(facts)
    for s, _ in services:
        s.close()
    for fd in guests_ends:
        os.close(fd)
    with pytest.raises(MoveFailed):
        externals.rewind(1)
    externals.mark(1)
    data = os.urandom(300000)
    reader = Reader(out_r)
    await write_all(in_w, b"some input")
    for epoch in (1, 2):
        board = Board()
        pipes = {}
        for i, direction in ((0, "r"), (1, "w")):
            r, w = os.pipe()
            board.made[i], b = connection()
            pipes[direction] = cell_pipe(*((w, b) if direction == "r" else (r, b)), direction), r if direction == "r" else w
        ends = {}
        for fd in theirs:
            board.made[fd], b = connection()
            mine, guests = socket.socketpair()
            guests.setblocking(False)
            ends[fd] = SocketEnd(mine), guests
            ends[fd][0].attach(b)
        externals.attach(epoch, board, [0, 1, *theirs])
        for cell, _ in pipes.values():
            cell.start()
        await write_all(pipes["w"][1], data + b"more" * (epoch - 1))
        got = Reader(pipes["r"][1])
        await until(lambda got=got: got.data == b"some input")
        loop = asyncio.get_running_loop()
        if epoch == 1:  # one is used, one is closed by its service, one stays as it is
            await loop.sock_sendall(ends[theirs[0]][1], b"a question")
            services[0][1].setblocking(False)
            assert await loop.sock_recv(services[0][1], 100) == b"a question"
            services[1][1].close()
            assert await loop.sock_recv(ends[theirs[1]][1], 100) == b""
            await until(lambda: len(reader.data) == len(data))
        else:
            for fd in theirs[:2]:
                assert await loop.sock_recv(ends[fd][1], 100) == b""
            assert await loop.sock_recv(services[0][1], 100) == b""
            await loop.sock_sendall(ends[theirs[2]][1], b"a question")
            services[2][1].setblocking(False)
            assert await loop.sock_recv(services[2][1], 100) == b"a question"
            await until(lambda: reader.data == data + b"more")
        got.close()
        for cell, _ in pipes.values():
            cell.close()
        os.close(pipes["w"][1])
        for end, guests in ends.values():
            end.close()
            guests.close()
        if epoch == 1:
            with pytest.raises(MoveFailed):
                externals.rewind(2)
            externals.rewind(1)
            assert set(externals.busy()) == {0, 1}
    assert not told and sorted(closed) == sorted(theirs[:2])
    externals.close()
    os.close(in_w)
    reader.close()
    for _, service in services:
        service.close()
