"""Who orders a move gets one answer, and hears nothing of the answers that others get."""

from __future__ import annotations

import asyncio

from mig.agent.move.order import MoveOrder
from mig.errors import CannotMove
from mig.messages.message import Message
from mig.messages.orders import Move, Moved
from mig.model import NodeInfo
from mig.tasks import Tasks


def order(said: list[Message]) -> MoveOrder:
    """One to move awk from n1 to n2; what its caller is told comes into ``said``."""

    async def reply(m: Message) -> None:
        said.append(m)

    to = NodeInfo(id=2, name="n2", addr="10.0.0.2", port=7230, boot="b")
    return MoveOrder(Move(to=to), reply, 42, "awk", "n1", Tasks())


def test_one_answer() -> None:
    """After "unknown" the outcome is an event only."""
    said: list[Message] = []

    async def move() -> None:
        o = order(said)
        await o.answer_unknown()
        await o.answer(None, {"pause_ms": 1.0})

    asyncio.run(move())
    (answer,) = said
    assert isinstance(answer, Moved) and answer.error and not answer.ok and "n2 has not answered" in answer.error["message"]


def test_an_order_that_is_refused_leaves_the_one_under_way_its_answer() -> None:
    """They come to the same agent, and each has a caller of its own."""
    one, other = list[Message](), list[Message]()

    async def move() -> None:
        first, second = order(one), order(other)
        await second.answer(CannotMove("awk (42) is already being moved"), {})
        await first.answer(None, {"pause_ms": 1.0})

    asyncio.run(move())
    assert [m.ok for m in (*one, *other) if isinstance(m, Moved)] == [True, False]
