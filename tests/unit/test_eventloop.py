"""A socket is served although its number belonged, a moment ago, to a socket whose waiter was cancelled."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest

from mig import eventloop

_MUCH = bytes(4 << 20)


async def _wait_on(s, how):
    loop = asyncio.get_running_loop()
    return await (loop.sock_recv(s, 1) if how == "read" else loop.sock_sendall(s, _MUCH))


def _pair(stack):
    pair = [stack.enter_context(s) for s in socket.socketpair()]
    for s in pair:
        s.setblocking(False)
    return pair


@pytest.mark.parametrize("old", ["read", "write", "read write"])
@pytest.mark.parametrize("new", ["read", "write", "nothing"])
def test_a_number_is_reused_before_its_cancelled_waiter_is_removed(old, new):
    async def peer(s):
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(s, b"x")
        while True:
            await loop.sock_recv(s, 1 << 20)

    async def main():
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        with contextlib.ExitStack() as stack:
            first, _ = _pair(stack)
            number, waiters = first.fileno(), [asyncio.create_task(_wait_on(first, how)) for how in old.split()]
            await asyncio.sleep(0)
            for waiter in waiters:
                waiter.cancel()
            first.close()
            if new != "nothing":
                second, other = _pair(stack)
                assert second.fileno() == number
                waiters.append(asyncio.create_task(peer(other)))
                async with asyncio.timeout(20):
                    assert await _wait_on(second, new) == (b"x" if new == "read" else None)
                waiters[-1].cancel()
            await asyncio.wait(waiters)
        return errors

    assert eventloop.run(main()) == []


def test_an_accept_that_is_cancelled_as_a_client_connects_leaves_the_connection_queued():
    async def main():
        loop, errors = asyncio.get_running_loop(), []
        loop.set_exception_handler(lambda _, context: errors.append(context))
        with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
            listener.bind("")
            listener.listen()
            listener.setblocking(False)
            accepting = asyncio.create_task(loop.sock_accept(listener))
            await asyncio.sleep(0)
            client.connect(listener.getsockname())
            loop.call_soon(accepting.cancel)
            await asyncio.wait([accepting])
            assert not errors
            listener.accept()[0].close()

    eventloop.run(main())
