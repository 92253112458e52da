"""The link between home's network (:class:`mig.network.home.HomeNetwork`) and the guest's keepers."""

from __future__ import annotations

import logging
from collections.abc import Callable

from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.kernel import procfs
from mig.messages import cell_network, home
from mig.messages.migration import HomesNetwork
from mig.network.home import HomeNetwork
from mig.network.ports import Question

log = logging.getLogger(__name__)


class NetworkLink:
    """Owns the guest's ``network`` at home, and connects it to each cell.  Implements :class:`mig.network.lent.Owner`.

    ``warn`` takes a warning to print when the guest exits, and whether it puts the guest's result in doubt.
    """

    def __init__(self, guest: HomeGuest, keepers: Keepers, warn: Callable[[str, bool], None]) -> None:
        self._guest, self._keepers, self._warn = guest, keepers, warn
        self.network = HomeNetwork(guest.pid, 0 in procfs.status(guest.pid).uids, self)

    def join(self, epoch: int) -> None:
        """Attach the tunnel of this epoch's cell to home's network, if the cell has opened one."""
        self.network.join(epoch, self._keepers.listener.take(epoch, home.TUNNEL))

    async def connect_on_demand(self, k: KeeperLink) -> None:
        """Set up the tunnel for a guest that uses the network for the first time in its cell."""
        try:
            if not self.network.reaches(k.epoch):  # else our answer was late, and the keeper is asking again
                await self._keepers.listener.wait_for(k.epoch, [home.TUNNEL])
                self.join(k.epoch)
                if k.epoch == self._guest.life.epoch:
                    self.network.arrived(k.epoch, home=False)
            await k.send(cell_network.Joined())
        except OSError as e:
            where = self._guest.row.where
            log.warning("the guest on %s cannot use our network: %s", where, e or type(e).__name__)
            self.network_failed(f"on {where} it cannot use its home's network ({e or type(e).__name__}): bring it home")

    def ask_bound(self, question: Question) -> None:
        self._keepers.send(cell_network.AskBound(protocol=question.protocol, local=question.local))

    def lend(self, network: HomesNetwork) -> None:
        self._keepers.send(cell_network.Network(network=network))

    def deliver(self, packet: bytes) -> None:
        self._keepers.send(cell_network.Datagram(packet=packet))

    def network_failed(self, reason: str) -> None:
        self._guest.emit("network", "failed", reason=reason)
        self._warn(reason, False)

    def result_in_doubt(self, reason: str) -> None:
        self.network_failed(reason)
        self._warn(reason, True)

    def keeps(self, ports: list[str]) -> None:
        self._guest.update(ports=ports)
        self._guest.publish()
