"""A keeper tells the end of a channel after its guest's from one that may have cost input or output."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from types import SimpleNamespace
from typing import cast

import pytest

from mig.cell.guest import Guest
from mig.cell.resources.proxies import Proxies
from mig.channels.frames import Frame, Kind, number
from mig.channels.link import Link
from mig.channels.sockets import SocketEnd
from mig.model import External
from tests.support.kernel.channels_lab import until
from tests.support.waiting import PATIENCE

GUEST = cast(Guest, SimpleNamespace(pids=tuple, ends=lambda: False, cell=SimpleNamespace(guest_cgroup=SimpleNamespace(path=""))))


@pytest.mark.parametrize("kind", ["pipe", "tty", "socket"])
@pytest.mark.parametrize("when", ["running", "moved on", "move aborted", "exited"])
def test_home_closes_the_channel(kind: str, when: str, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> list[str]:
        def answer(frame: Frame) -> None:
            if frame.kind in (Kind.STOP, Kind.FIN):
                home.send(Kind.ACK, frame.payload)

        ours, theirs = socket.socketpair()
        (home := Link(theirs, answer, lambda _: None)).start()
        proxies = Proxies([e := External(1, kind, "key", "r" if kind == "pipe" else "rw", type=socket.SOCK_STREAM)], "remote")
        proxies.connected(e, ours)
        (end,) = proxies.given()
        master, fd = os.openpty() if kind == "tty" else (-1, end.fd)
        proxies.start(GUEST, {1: master})
        try:
            if when != "running":
                await (proxies.finish() if when == "exited" else proxies.drain())
            home.close()
            await until(lambda: ours.fileno() < 0)
            if when == "move aborted":
                proxies.resume()
            elif when == "running":
                await proxies.finish()
            return proxies.take_losses("n2")
        finally:
            proxies.close()
            os.close(fd)

    losses = asyncio.run(asyncio.wait_for(scenario(), PATIENCE))
    assert len(losses) == bool(caplog.text) == (when in ("running", "move aborted"))
    assert all(text.startswith("on n2, ") for text in losses)


def connect() -> tuple[Proxies, socket.socket, socket.socket]:
    """Return a keeper's proxies with one connection to a service, the guest's socket, and home's end of the channel."""
    (ours, home), (end, guests) = socket.socketpair(), socket.socketpair()
    (proxies := Proxies([], "remote")).adopt(External(1, "socket", "key", "rw", type=socket.SOCK_STREAM), end, ours, GUEST)
    guests.setblocking(False)
    return proxies, guests, home


def test_a_guest_does_not_wait_for_a_service_that_it_has_lost() -> None:
    async def scenario() -> None:
        proxies, guests, home = connect()
        with guests:
            home.close()
            await until(lambda: bool(proxies.take_losses("n2")))
            assert guests.recv(1) == b"" and not proxies.externals
        proxies.close()

    asyncio.run(asyncio.wait_for(scenario(), PATIENCE))


@pytest.mark.parametrize("leave", [Proxies.finish, Proxies.drain])
@pytest.mark.parametrize("fate", ["delivered", "lost"])
def test_what_was_sent_on_a_closed_connection_is_awaited(leave, fate: str) -> None:
    async def scenario() -> None:
        proxies, guests, home = connect()
        with guests:
            guests.send(b"last")
        await until(lambda: not proxies.externals)
        leaving = asyncio.ensure_future(leave(proxies))
        await asyncio.sleep(0)
        assert not leaving.done()
        if fate == "delivered":
            end, service = socket.socketpair()
            with service:
                (agents := SocketEnd(end)).attach(home)
                await leaving
                agents.close()
                assert service.recv(9) == b"last"
        else:
            home.close()
            await asyncio.gather(leaving, return_exceptions=True)
            proxies.resume()
        assert len(proxies.take_losses("n2")) == (fate == "lost")
        proxies.close()
        home.close()

    asyncio.run(asyncio.wait_for(scenario(), PATIENCE))


@pytest.mark.parametrize("has_crossed", [True, False])
def test_a_request_that_crosses_the_close_of_its_service_is_reset(has_crossed: bool) -> None:
    async def scenario() -> None:
        def answer(frame: Frame) -> None:
            if frame.kind is Kind.DATA:
                home.send(Kind.BROKEN, b"read 0" if has_crossed else b"read 1")

        (ours, theirs), (end, guests), proxies = socket.socketpair(), socket.socketpair(), Proxies([], "remote")
        (home := Link(theirs, answer, lambda _: None)).start()
        home.send(Kind.CREDIT, number(100))
        with guests:
            key, guest = os.readlink(f"/proc/self/fd/{guests.fileno()}"), cast(Guest, SimpleNamespace(pids=lambda: [os.getpid()]))
            proxies.adopt(External(1, "socket", key, "rw", type=socket.SOCK_STREAM), end, ours, guest)
            guests.send(b"question")
            await until(lambda: not proxies.externals)
            error = guests.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        home.close()
        await until(lambda: ours.fileno() < 0)
        assert error == (errno.ECONNRESET if has_crossed else 0) and not proxies.take_losses("n2")

    asyncio.run(asyncio.wait_for(scenario(), PATIENCE))
