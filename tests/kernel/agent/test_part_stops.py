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
        relay = Relay(
            ours, {}, {}, lambda sig, _: sent.append(sig), lambda *_: asyncio.sleep(0), lambda: woken.append(None), (),
            is_deputy_stopped=lambda: True,
        )  # fmt: skip
        with ours, deputy:
            await relay.stop(signal.SIGTSTP)
            relay.resume()
            relay.on_scan(stopped())
            assert not sent and len(woken) == 2

    asyncio.run(run())


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_sigtstp_waits_until_the_part_has_continued(is_cancelled: bool) -> None:
    """At the part's deputy it would discard the SIGCONT. The part would then report no new stop, for which its parent waits."""

    async def run() -> None:
        ours, deputy = socket.socketpair(type=socket.SOCK_SEQPACKET)
        sent = list[int]()
        relay = Relay(ours, {}, {}, lambda sig, _: sent.append(sig), lambda *_: asyncio.sleep(0), lambda: None, ())
        with ours, deputy:
            await relay.stop(signal.SIGTSTP)
            for sig in [signal.SIGCONT, signal.SIGTSTP] + [signal.SIGCONT] * is_cancelled:
                deputy.sendall(HEAD.pack(b"S", sig, 1))
            deputy.shutdown(socket.SHUT_WR)
            await relay.run()
            assert signal.SIGTSTP not in sent
            relay.resume()
            assert sent == [signal.SIGCONT, signal.SIGCONT if is_cancelled else signal.SIGTSTP]

    asyncio.run(run())


def test_a_stop_order_is_repeated_after_a_sigcont_that_the_part_has_not_had() -> None:
    async def run() -> None:
        ours, deputy = socket.socketpair(type=socket.SOCK_SEQPACKET)
        relay = Relay(ours, {}, {}, lambda *_: None, lambda *_: asyncio.sleep(0), lambda: None, (), is_deputy_stopped=lambda: True)
        with ours, deputy:
            await relay.stop(signal.SIGTSTP)
            deputy.sendall(HEAD.pack(b"S", signal.SIGCONT, 0))
            deputy.shutdown(socket.SHUT_WR)
            await relay.run()
            await asyncio.sleep(0)
            for continues in (0, 1):
                assert deputy.recv(HEAD.size, socket.MSG_DONTWAIT) == HEAD.pack(b"Z", signal.SIGTSTP, continues)

    asyncio.run(run())
