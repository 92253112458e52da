"""Finds the guest of a child at home, and waits until that child can be split off it."""

from __future__ import annotations

import asyncio
import time

from mig import timeouts
from mig.errors import CannotMove
from mig.kernel import process_scan
from omdiscd.guests.registry import Guests, Link
from omdiscd.guests.spawn import Spawner

_POLL_S = 0.01


def agent_above(guests: Guests, pid: int) -> Link | None:
    """Return the agent of the nearest deputy above ``pid``. Its guest does not list frozen originals, or its newest children."""
    agents = map(guests.agent, process_scan.ancestors(pid))
    return next((a for a in agents if a is not None and a.state is not None and a.state.nmigs), None)


async def wait_until_ready(guests: Guests, spawner: Spawner, pid: int, parent: Link) -> None:
    """Wait until an agent may start for ``pid``, a child of the guest of agent ``parent``. Raises :class:`CannotMove`.

    The guest must list the child's deputy: until its memory has arrived, the PID is that of the frozen original. The agent of a failed
    split must have exited, because it takes no second order.
    """
    deadline = time.monotonic() + timeouts.AGENT()
    while guests.parent_of(pid) is None:
        if (root := parent.state) is None or parent not in guests.agents():
            raise CannotMove(f"the guest of process {pid} has exited")
        if time.monotonic() > deadline:
            why = f"its memory is still arriving on {root.where}" if root.arriving else "the process has exited, or mosps does not list it"
            raise CannotMove(
                f"process {pid} cannot be split off {root.comm} ({root.pid}); nothing was changed",
                reasons=[why],
                hint=f"try again later, or move the whole guest: migrate {root.pid} NODE",
            )
        await asyncio.sleep(_POLL_S)
    deadline = time.monotonic() + timeouts.LOCAL()
    while (guests.agent(pid) or spawner.starting(pid)) and time.monotonic() < deadline:
        await asyncio.sleep(_POLL_S)
