"""A SIGSTOP that follows a SIGCONT stops a part, in whichever order home hears of the two."""

from __future__ import annotations

import asyncio
import signal
import socket

import pytest

from mig.agent.split.relay import Relay
from mig.deputy.link import HEAD
from mig.messages.children import Process


def stopped() -> Process:
    return Process(pid=7, ppid=6, pgid=6, sid=6, uid=1000, comm=b"", args=b"", stopped=True)


@pytest.mark.parametrize("is_scan_first", [False, True])
def test_the_part_and_its_reverse_deputy_end_up_stopped(is_scan_first: bool) -> None:
    async def run() -> None:
        ours, deputy = socket.socketpair(type=socket.SOCK_SEQPACKET)
        sent, woken = asyncio.Queue[int](), asyncio.Event()
        relay = Relay(ours, {}, {}, lambda sig, _: sent.put_nowait(sig), lambda *_: asyncio.sleep(0), woken.set, ())
        running = asyncio.create_task(relay.run())
        try:
            relay.on_scan(stopped())
            assert await sent.get() == signal.SIGSTOP
            await relay.stop(signal.SIGSTOP)
            if is_scan_first:
                relay.on_scan(stopped())
            deputy.sendall(HEAD.pack(b"S", signal.SIGCONT, 1))
            assert await sent.get() == signal.SIGCONT
            if not is_scan_first:
                relay.on_scan(stopped())
            relay.resume()
            assert await asyncio.wait_for(sent.get(), 10) == signal.SIGSTOP and not woken.is_set()
            await relay.stop(signal.SIGSTOP)
            relay.resume()  # by a signal from home
            assert woken.is_set()
        finally:
            deputy.close()
            await running
            await relay.close()

    asyncio.run(run())


def test_an_ordered_stop_that_outlasts_the_part_s_is_undone_and_not_forwarded() -> None:
    """As a SIGSTOP it would stop the part for good."""

    async def run() -> None:
        ours, deputy = socket.socketpair(type=socket.SOCK_SEQPACKET)
        sent, woken = list[int](), list[None]()
        relay = Relay(ours, {}, {}, lambda sig, _: sent.append(sig), lambda *_: asyncio.sleep(0), lambda: woken.append(None), ())
        with ours, deputy:
            await relay.stop(signal.SIGTSTP)
            relay.resume()
            relay.on_scan(stopped())
            assert not sent and len(woken) == 2

    asyncio.run(run())
