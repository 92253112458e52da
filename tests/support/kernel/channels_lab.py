"""What the tests of channels share: a loop in which no callback may fail, connections, readers and writers, waiting."""

from __future__ import annotations

import asyncio
import functools
import os
import select
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from mig.channels.cell_pipe import CellPipe, cell_pipe
from mig.channels.home_pipe import HomePipe
from mig.trust import links
from tests.support.waiting import PATIENCE

is_relayed = False
_SANITIZED = pytest.param("relay", "sanitized", marks=pytest.mark.thorough)
through_relay = pytest.mark.parametrize(("transport", "relay_build"), [("relay", "installed"), _SANITIZED], indirect=True)
_RELAYED = pytest.param("relay", "installed", marks=pytest.mark.thorough)
both_transports = pytest.mark.parametrize(("transport", "relay_build"), [("tcp", "installed"), _RELAYED, _SANITIZED], indirect=True)
"""Only a pipe whose connection passes a relay is offloaded."""


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a coroutine as a test; whatever a callback of the loop raises fails it."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        errors: list[dict[str, Any]] = []

        async def main() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, c: errors.append(c))
            await asyncio.wait_for(test(*args, **kwargs), PATIENCE)

        asyncio.run(main())
        assert not errors, errors

    return run


def connection() -> tuple[socket.socket, socket.socket]:
    """Two ends of a connection over loopback: plain TCP, or through a relay if the fixture ``transport`` says so."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        if is_relayed:
            with ThreadPoolExecutor(1) as other:
                accepted = other.submit(lambda: links.answer(listener.accept()[0])[0])
                return links.dial(1, *listener.getsockname(), lasting=True), accepted.result()
        a = socket.create_connection(listener.getsockname())
        b, _ = listener.accept()
    for s in (a, b):
        s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return a, b


async def until(condition: Callable[[], object]) -> None:
    """Wait until ``condition()`` is true; the test's own time limit ends it."""
    while not condition():
        await asyncio.sleep(0.002)


class Reader:
    """Reads a descriptor in the loop and keeps all."""

    def __init__(self, fd: int) -> None:
        self.fd, self.data, self.eof = fd, bytearray(), False
        os.set_blocking(fd, False)
        asyncio.get_running_loop().add_reader(fd, self._ready)

    def _ready(self) -> None:
        data = os.read(self.fd, 1 << 16)
        self.data += data
        if not data:
            self.eof = True
            self.close()

    def pause(self) -> None:
        if self.fd >= 0:
            asyncio.get_running_loop().remove_reader(self.fd)

    def go_on(self) -> None:
        if self.fd >= 0:
            asyncio.get_running_loop().add_reader(self.fd, self._ready)

    def close(self) -> None:
        if self.fd >= 0:
            asyncio.get_running_loop().remove_reader(self.fd)
            os.close(self.fd)
            self.fd = -1


async def write_all(fd: int, data: bytes) -> None:
    """Write to a pipe from the loop."""
    os.set_blocking(fd, False)
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            await asyncio.sleep(0.001)


def cell_end(home: HomePipe, direction: str, **more: Any) -> tuple[CellPipe, int]:
    """A cell's end attached to ``home`` and started; returns it and the guest's descriptor."""
    r, w = os.pipe()
    mine, guests = (w, r) if direction == "r" else (r, w)
    a, b = connection()
    cell = cell_pipe(mine, b, direction, **more)
    home.attach(a)
    cell.start()
    return cell, guests


async def fill(fd: int) -> int:
    """Write until nothing more goes in, fifty times in a row; returns how many bytes went."""
    os.set_blocking(fd, False)
    sent = full = 0
    while full < 50:
        try:
            sent += os.write(fd, bytes(65536))
            full = 0
        except BlockingIOError:
            full += 1
            await asyncio.sleep(0.002)
    return sent


def is_broken(fd: int, *, write: bool = True) -> bool:
    """The pipe has no reader any more; with ``write`` a byte is written to find out."""
    if write:
        os.set_blocking(fd, False)
        try:
            os.write(fd, b"x")
        except BrokenPipeError:
            return True
        except BlockingIOError:
            pass
    poll = select.poll()
    poll.register(fd, 0)
    return bool(poll.poll(0))
