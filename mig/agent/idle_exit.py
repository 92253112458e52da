"""An agent that nobody needs ends: its process has ended before it ever left home, or no order reaches it."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from mig import timeouts
from mig.kernel import pidfd
from mig.model import ProcessId

log = logging.getLogger(__name__)

_LOOK = 0.5


async def end(who: ProcessId, away: Callable[[], bool], busy: Callable[[], bool], finish: Callable[[], None]) -> None:
    """``away``: it has left home, which is for ever; ``busy``: it is just being moved; ``finish``: called if the agent shall end."""
    deadline = time.monotonic() + timeouts.FIRST_ORDER()
    while not away():
        await asyncio.sleep(_LOOK)
        if not away() and not busy() and (not pidfd.still(who) or time.monotonic() > deadline):
            log.info("there is nothing to look after")
            finish()
            return
