"""Routes an order to a guest's agent: over the agent's socket at home, or from the guest's host through home's omdiscd."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator

from mig import wire
from mig.errors import BadInput, CannotMove
from mig.memory.modes import LEAVING, MODES
from mig.messages.message import Message, read
from mig.messages.nodes import Order
from mig.messages.orders import ANSWERS
from mig.model import NodeInfo
from mig.trust import links
from omdiscd.guests.registry import Link

Answers = AsyncGenerator[Message]
"""A stream of an agent's answers, each one of :data:`mig.messages.orders.ANSWERS`."""


async def at_home(link: Link, order: Message, silence: float) -> Answers:
    """Send ``order`` to a local agent and yield its answers until it disconnects. Raises ``TimeoutError`` after ``silence`` idle
    seconds.
    """
    i, answers = await link.order(order)
    try:
        while True:
            async with asyncio.timeout(silence):
                m = await answers.get()
            if m is None:
                return
            if answer := read(m, *ANSWERS):
                yield answer
    finally:
        link.done(i)


async def from_host(home: NodeInfo, pid: int, where: str, order: Message, silence: float) -> Answers:
    """Send ``order`` for guest ``pid``, which runs on this node (``where``), to the omdiscd of ``home``. Yield answers as
    :func:`at_home` does.
    """
    try:
        s = await links.connect(home.id, home.addr, home.port)
    except (OSError, TimeoutError) as e:
        raise CannotMove(f"{home.name}, the home of process {pid}, cannot be reached: {links.silence(e)}") from e
    with s:
        with contextlib.suppress(EOFError, OSError):
            await wire.asend(s, **Order(pid=pid, where=where, order=order.to_map()).to_map())
            while True:
                async with asyncio.timeout(silence):
                    m = await wire.arecv(s)
                if answer := read(m, *ANSWERS):
                    yield answer


def check_memory(mode: str, limit_bps: int, *, leaving: bool = False) -> None:
    """Raise :class:`BadInput` for an invalid memory transfer mode or bandwidth limit. ``leaving`` also allows the mode used for
    evictions.
    """
    if mode not in MODES and not (leaving and mode == LEAVING):
        raise BadInput(f"there is no mode {mode!r}; the memory transfer modes are {', '.join(MODES)}")
    if limit_bps < 0:
        raise BadInput(f"{limit_bps} is not a valid number of bits per second")
