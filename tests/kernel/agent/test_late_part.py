"""A keeper's description of a child answers only the question about that child, however late it comes."""

from __future__ import annotations

import asyncio
import dataclasses
import socket
from types import SimpleNamespace
from typing import Any

import pytest

from mig import timeouts, wire
from mig.agent.keeper_link import KeeperLink
from mig.agent.lifecycle import Condition
from mig.agent.resources.sssd_connections import SssdConnections
from mig.agent.split.parts import Parts
from mig.messages import split
from mig.model import ProcessFacts


@pytest.mark.parametrize("is_asking", [False, True])
def test_a_late_answer_is_dropped(is_asking: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = iter([0.001])
    monkeypatch.setattr(timeouts, "AGENT", lambda: next(limits, 60.0))
    facts = ProcessFacts(6, 0, "boot", "job", 1000, 1000, 1, 6, 6, 0, 0, [6], [6])

    async def run(k: KeeperLink, keeper: socket.socket) -> None:
        agent: Any = SimpleNamespace(
            name="job", pid=facts.pid, facts=facts, row=SimpleNamespace(where="n2"), node=SimpleNamespace(name="n1"), current=k,
            life=SimpleNamespace(is_over=False, condition=Condition.RUNNING), until=lambda _: asyncio.Future(), is_checkpointed=False,
            externals=SimpleNamespace(sssd=SssdConnections()),
        )  # fmt: skip
        parts = Parts(*[agent] * 6)

        async def answer() -> None:
            asked = split.AskPart.from_map(await wire.arecv(keeper))
            parts.on_message(k, split.Part(facts=dataclasses.replace(facts, pid=asked.pid)).to_map())

        assert "does not respond" in (await parts.inspect(7)).reasons[0]
        if not is_asking:
            await answer()
        second = asyncio.create_task(parts.inspect(8))
        await asyncio.sleep(0)
        for _ in range(1 + is_asking):
            await answer()
        assert (await second).pid == 8

    ours, theirs = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with ours, theirs:
        asyncio.run(run(KeeperLink(ours, 1), theirs))
