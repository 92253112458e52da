"""Drains this node when the machine shuts down or reboots.

systemd stops omdiscd before the network, and kills keepers and guests, which are in no unit, only at the very end.  So omdiscd delays its
own exit until the guests have left.  A stop or restart of omdiscd alone does not touch them.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from mig import systemd, timeouts
from omdiscd import service
from omdiscd.moves.evict import SHUTDOWN, Evictor
from omdiscd.owner.blocks import Blocks

log = logging.getLogger(__name__)

LIMIT_S = 1200.0
"""The longest drain: 130 GB over a gigabit link.  systemd forces a shutdown after 30 minutes."""
_POLL_S = 0.1
_EXTEND_S = 5.0
"""Interval at which systemd is asked for more time."""


async def drain(blocks: Blocks, evictor: Evictor, coming: Callable[[], bool]) -> None:
    """Return when no guest of another node is left here; at once unless the machine is shutting down.

    ``coming``: whether a guest that was admitted is still on its way.
    """

    def occupied() -> bool:
        return bool(evictor.here() or evictor.busy) or coming()

    if not occupied() or not await asyncio.to_thread(systemd.stopping):
        return
    log.info("this machine is shutting down: its guests are sent away first")
    blocks.set(SHUTDOWN, "it is shutting down")
    evictor.start(SHUTDOWN, "it is shutting down")
    deadline, extend_at = time.monotonic() + LIMIT_S, 0.0
    while occupied() and (now := time.monotonic()) < deadline:
        if now >= extend_at:
            extend_at = now + _EXTEND_S
            service.draining(len(evictor.here()))
        await asyncio.sleep(_POLL_S)
    for keeper in evictor.here():
        await evictor.end(keeper, [f"the drain did not finish within {LIMIT_S:g} s"])
    deadline = time.monotonic() + timeouts.LOCAL()
    while evictor.here() and time.monotonic() < deadline:  # their homes are told while the network is still up
        await asyncio.sleep(_POLL_S)
