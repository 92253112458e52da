"""Handling of a change of home's IP address while its guest is away: the listeners reopen on the new address, with the same ports."""

from __future__ import annotations

import logging

from mig.agent.listener import KeeperListener
from mig.agent.resources.resources import Resources
from mig.errors import MigError
from mig.model import NodeInfo
from mig.tasks import beat
from mig.trust import links

log = logging.getLogger(__name__)

EVERY = 2.0
"""Seconds between two checks of the address."""


async def follow(node: NodeInfo, listener: KeeperListener, resources: Resources) -> None:
    """Keep ``node.addr``, the ``listener`` and the file server on this node's present address. Runs until cancelled."""
    reported = ""
    while True:
        await beat(EVERY)
        addr = links.addresses().of(node.id)
        if addr in ("", node.addr):
            continue
        try:
            if listener.addr != addr:
                listener.listen(addr)
            await resources.move(addr)
        except (OSError, EOFError, TimeoutError, MigError) as e:
            if reported != addr:
                log.warning("this node is %s now, but its guest cannot be served there yet: %s", addr, e or type(e).__name__)
                reported = addr
            continue
        log.info("this node was %s and is %s now: the guest is served there", node.addr, addr)
        node.addr = addr
