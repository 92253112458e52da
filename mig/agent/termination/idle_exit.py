"""The exit of an agent that is not needed: its process has exited before its first move, or no order has come."""

from __future__ import annotations

import asyncio
import logging
import time

from mig import timeouts
from mig.agent.guest import HomeGuest
from mig.agent.lifecycle import Finished
from mig.kernel import pidfd

log = logging.getLogger(__name__)

_CHECK_S = 0.5


async def watch(guest: HomeGuest) -> None:
    """End the agent if it stays idle.  Returns once the process has left home."""
    deadline = time.monotonic() + timeouts.FIRST_ORDER()
    while not guest.life.epoch:
        await asyncio.sleep(_CHECK_S)
        if not guest.life.epoch and not guest.life.is_busy and (not pidfd.still(guest.who) or time.monotonic() > deadline):
            log.info("the agent has nothing to do")
            guest.post(Finished())
            return
