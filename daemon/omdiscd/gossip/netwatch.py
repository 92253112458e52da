"""Monitors the network under the gossip: lost or changed addresses, returning interfaces, an empty pool, and duplicate node ids.

These were openMosix's classic failures ("I don't see all my nodes"). Each is repaired here, or logged with a remedy.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from mig.config import Config
from mig.model import NodeInfo
from mig.tasks import beat
from omdiscd.gossip import addresses, node_id
from omdiscd.gossip.discovery import Discovery, clock
from omdiscd.gossip.sockets import wildcard_bindings

log = logging.getLogger(__name__)

_ALONE_S = 30.0
"""Seconds without any other node after which a warning is logged, once."""
_EARLY_S, _EARLY = 10.0, 1.0
"""Duration and interval, in seconds, of the faster polling after startup, when the peers' first hellos show which address they need."""


class NetWatch:
    """The task that monitors the network. It calls ``request_restart`` with the reason when the address or id must change."""

    def __init__(self, config: Config, discovery: Discovery, chosen: list[str], request_restart: Callable[[str], None]) -> None:
        self.config, self.discovery, self.request_restart = config, discovery, request_restart
        self.chosen = chosen
        """Interfaces that the administrator configured. With no interface and no address configured, all interfaces are used."""
        self._candidate = ""
        self._started = time.monotonic()
        self._warned_alone = False

    async def run(self) -> None:
        """Check the network periodically until cancelled."""
        me = self.discovery.pool.me
        if me.addr.startswith("127.") and not me.everywhere:
            await asyncio.Event().wait()  # loopback neither changes nor goes
        if not me.everywhere:
            self._log_unused_interfaces(me.addr)
        while True:
            early = time.monotonic() - self._started < _EARLY_S
            await beat(min(_EARLY, self.config.hello_s) if early else self.config.hello_s)
            self.look()

    def look(self) -> None:
        """Check the addresses, the interfaces and the node id once, and repair or log what is wrong."""
        me = self.discovery.pool.me
        if me.everywhere:
            self._advertise(me)
        elif addresses.interface_of(me.addr):
            self._candidate = ""
            self.discovery.follow(self.discovery.bindings)
        else:
            self._address_lost(me.addr)
        if (duplicate := self.discovery.pool.clash) and not self.config.id and not addresses.interface_of(duplicate):
            # cloned machines, each behind its own NAT, may share an address, but not the one on the link between them
            addr = (addresses.source_address(duplicate) if me.everywhere else "") or me.addr
            if node_id.forget(me.id, addr):
                self.request_restart(f"{duplicate} has its id {me.id} too, which it got at another address; it takes that of {addr}")
        alone = not self.discovery.pool.table.ids
        if alone and not self._warned_alone and time.monotonic() - self._started > _ALONE_S:
            self._warned_alone = True
            groups, where = ", ".join(self.discovery.groups) or "no group", ", ".join(self.discovery.interfaces) or "no interface"
            if others := self.discovery.other_keys():
                log.warning("%s: another pool, whose cluster key is not ours; is this node meant to be in it?", ", ".join(others))
            log.warning(
                "no other node has answered in %d s (hellos to %s on %s): does omdiscd run there with our key, is port %d open (UDP, TCP)? "
                "Where switches or clouds drop multicast (IGMP snooping without a querier), set seeds",
                _ALONE_S, groups, where, me.port,
            )  # fmt: skip

    def _advertise(self, me: NodeInfo) -> None:
        """Gossip on all current interfaces, and advertise an address that leads to the peers."""
        self.discovery.follow(wildcard_bindings(self.config, addresses.multicast_interfaces()))
        have = addresses.mine()
        current = me.addr if me.addr in have else addresses.default_address()
        new = self.discovery.advertised.choose(clock(), current, have)
        if new.startswith("127."):
            self.discovery.warn("this machine has no network: nobody can reach this node until it has an address")
        elif new != me.addr:
            log.info("advertising the address %s from now on, not %s", new, me.addr)
            me.addr = new
            self.discovery.urgent()

    def _address_lost(self, addr: str) -> None:
        new = ""
        if not self.config.addr:
            try:
                new = addresses.first_address(self.chosen[0]) if self.chosen else addresses.default_address()
            except LookupError:
                pass  # the interface is gone, or has no address yet
        if new and not new.startswith("127.") and new != "::1":
            if new == self._candidate:  # seen twice, so it is stable
                self.request_restart(f"its address was {addr} and is {new} now")
            self._candidate = new
            return
        self.discovery.warn(f"the address {addr} is on no interface of this machine any more: nobody can reach this node until it is back")

    def _log_unused_interfaces(self, addr: str) -> None:
        if self.chosen or not self.discovery.groups:
            return
        mine = addresses.interface_of(addr)
        if more := addresses.others(mine):
            log.info("hellos go out on %s only; this machine also has %s (omdiscd -i %s)", mine, ", ".join(more), ",".join([mine, *more]))
