"""A part that was continued is stopped only by a scan, however late that is."""

from __future__ import annotations

import asyncio
import signal
import socket

import pytest

from mig.agent.split.relay import Relay
from mig.deputy.link import HEAD
from mig.messages.children import Process


def scanned(*, stopped: bool) -> Process:
    return Process(pid=7, ppid=6, pgid=6, sid=6, uid=1000, comm=b"", stopped=stopped)


@pytest.mark.parametrize("is_stopped_again", [False, True])
def test_a_continued_part_runs_until_the_scan(is_stopped_again: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mig.agent.split.relay._RESCAN_S", 0)

    async def run() -> None:
        ours, deputy = socket.socketpair(type=socket.SOCK_SEQPACKET)
        sent = asyncio.Queue[int]()
        relay = Relay(ours, {}, {}, lambda sig, _: sent.put_nowait(sig), lambda *_: asyncio.sleep(0), lambda: None, (), lambda: True)
        running = asyncio.create_task(relay.run())
        try:
            relay.on_scan(scanned(stopped=True))
            await relay.stop(sent.get_nowait())
            deputy.sendall(HEAD.pack(b"S", signal.SIGCONT, 1))
            assert await sent.get() == signal.SIGCONT
            relay.resume()
            await asyncio.gather(*asyncio.all_tasks() - {running, asyncio.current_task()})
            assert sent.empty()
            relay.on_scan(scanned(stopped=is_stopped_again))
            assert [sent.get_nowait() for _ in range(sent.qsize())] == [signal.SIGSTOP] * is_stopped_again
        finally:
            deputy.close()
            await running
            await relay.close()

    asyncio.run(run())
