"""The queue of rumours to piggyback on outgoing datagrams. The least-sent go first, and each is sent a limited number of times."""

from __future__ import annotations

from collections import OrderedDict

from mig.pool.message import ALIVE, Rumor


class Rumors:
    """The rumours that one node is spreading. A newer rumour about a node replaces the older one.

    Thousands are queued when half of a large pool is lost, and every datagram takes some. So there is one FIFO queue for each
    transmission count, and nothing is ever sorted.
    """

    def __init__(self) -> None:
        self._queues: list[OrderedDict[int, Rumor]] = [OrderedDict()]
        """One queue for each transmission count, keyed by node ID, oldest first."""

    def __len__(self) -> int:
        return sum(len(queue) for queue in self._queues)

    def add(self, r: Rumor) -> None:
        """Start spreading a rumour, replacing any earlier one about the same node."""
        if r.id not in self._queues[0]:
            self.forget(r.id)
        self._queues[0][r.id] = r  # one that nobody was told of keeps its turn

    def forget(self, node: int) -> None:
        """Stop spreading the rumour about ``node``."""
        for queue in self._queues:
            if queue.pop(node, None):
                return

    def take_back(self, node: int) -> None:
        """Stop spreading any rumour that ``node`` is not alive, because there is direct evidence that it is."""
        for queue in self._queues:
            if (r := queue.get(node)) is not None:
                if r.state != ALIVE:
                    del queue[node]
                return

    def take(self, room: int, limit: int) -> list[Rumor]:
        """Return at most ``room`` rumours to send now. Each rumour is returned ``limit`` times in total."""
        out: list[Rumor] = []
        again: list[tuple[int, Rumor]] = []
        for times, queue in enumerate(self._queues, 1):
            if not queue or len(out) >= room:
                continue
            while queue and len(out) < room:
                _, r = queue.popitem(last=False)
                out.append(r)
                if times < limit:
                    again.append((times, r))
            if not queue:
                self._queues[times - 1] = OrderedDict()  # one that was emptied would keep its room
        for times, r in again:
            if times == len(self._queues):
                self._queues.append(OrderedDict())
            self._queues[times][r.id] = r
        return out
