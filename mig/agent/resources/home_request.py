"""Home's part of the request that prepares a cell: how the new keeper reaches home, and what home offers it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from mig import wire
from mig.agent import cgroups
from mig.agent.guest import HomeGuest
from mig.agent.lifecycle import Root
from mig.agent.listener import KeeperListener
from mig.agent.resources import devices
from mig.agent.resources.resources import Resources
from mig.errors import CannotMove
from mig.messages.migration import HomesNetwork, HomesPart

log = logging.getLogger(__name__)


class RequestBuilder:
    """Builds that part for moves, checkpoints and restarts, and holds the settings that they depend on."""

    def __init__(self, guest: HomeGuest, listener: KeeperListener, resources: Resources, relatives: Callable[[], dict[int, int]]) -> None:
        self._guest, self._listener, self._resources, self._relatives = guest, listener, resources, relatives
        self.is_checkpointed = False
        """Whether checkpoints may be taken of the guest."""
        self.may_stand_by = False
        """Whether the agent may outlive its guest, so that the first cell's keeper should too (:mod:`mig.standby`)."""
        self.is_leased = False
        """Whether the guest runs only while home renews its lease (:mod:`mig.checkpoints.lease`)."""

    def enable_checkpoints(self) -> None:
        self.is_checkpointed = True

    def require_lease(self) -> None:
        self.is_leased = True

    def build(self, epoch: int, kind: str, hold_s: float = 0.0) -> dict[str, Any]:
        """Return the request for the cell of ``epoch``, which the listener expects.  ``kind``: ``remote``, ``home`` or ``store``."""
        g, listener, files = self._guest, self._listener, self._resources.files
        saves = self.is_checkpointed and not self._resources.conflicts.needs_home
        network = self._offer_network(kind, saves=saves)
        has_root = g.life.root is Root.ALIVE
        return HomesPart(
            version=wire.VERSION, mid=listener.moves[epoch], epoch=epoch, kind=kind, home=g.node, agent=(listener.addr, listener.port),
            files=(files.addr, files.port), token=listener.token, nmigs=g.row.nmigs + 1, hold_s=hold_s,
            store=kind == "store", home_decides=True, opens_ahead=True, syncs_output=True, saves=saves or None,
            network=network, keeps_sockets=True, counts_packets=True, children=True, shows_children=True,
            relatives=self._relatives() or None,
            taken=self._resources.in_use() if network or kind == "remote" else None,
            deputy=g.pid if g.pid != g.facts.pid or not has_root else None, leased=self.is_leased or None,
            survivors=True, syncs=True, root_group=None if has_root else g.facts.pgid, lost_parent=g.has_lost_parent or None,
            limits=cgroups.state(g.pid).limits, cpu_s=g.row.cpu_s,
            devices=None if self._resources.root or g.facts.has_view else devices.names(g.facts),
            mount=files.mount if self.may_stand_by and epoch == 1 and not self.is_checkpointed else None,
        ).to_map()  # fmt: skip

    def _offer_network(self, kind: str, *, saves: bool) -> HomesNetwork | None:
        """A job with checkpoints gets its own network namespace at home too, because only there can its sockets be checkpointed."""
        if kind == "remote":
            return self._resources.network.offer(self._guest.facts)
        if kind == "home" and saves:
            try:
                return self._resources.network.offer(self._guest.facts)
            except CannotMove as e:
                log.warning("the guest uses home's own network, and gets no checkpoint while it has sockets: %s", "; ".join(e.reasons))
        return None
