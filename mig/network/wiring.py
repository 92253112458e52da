"""What carries a guest's packets at its home: queues in which those for it wait, the rules that put them there, and the way out.

All of it ends with this process, whatever ends that.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
from typing import TypeVar

from mig.kernel.netlink import Message
from mig.network import external_contact, large_segments, nft, rejects, rules
from mig.network.queue import Queue, way_in
from mig.network.sender import Sender
from mig.trust import links

log = logging.getLogger(__name__)

Part = TypeVar("Part", Queue, nft.Table, socket.socket)

_MARK = 0x6D690000
_SO_SNDBUFFORCE = 32
_BUFFER = 8 << 20


class Wiring:
    """Of a guest that sends as ``sender``; ``mtu``: bytes of the largest packet of its cell.  Raises ``OSError``."""

    def __init__(self, sender: Sender, mtu: int) -> None:
        self.mtu = mtu
        self._parts = contextlib.ExitStack()
        self._tunnels: dict[int, tuple[Queue, bool]] = {}
        """By what the relay calls it: the queue that it reads, and whether it is paused."""
        try:
            self.guest, self.wait, self.ask = self._with(Queue(datagrams=True)), self._with(Queue()), self._with(Queue())
            self.mark = _MARK | self.guest.number
            self.table = self._with(nft.Table(f"mig-{os.getpid()}"))
            self.put = way_in(self.table)
            ends = (self.put(n) for n in (self.guest.number, self.guest.datagrams, self.wait.number, self.ask.number))
            self.change(*rules.all_of(self.table, rules.Numbers(self.mark, *ends)))
            self.change(*external_contact.rules(self.table, self.mark))
            families = [socket.AF_INET, *([socket.AF_INET6] if os.path.exists("/proc/sys/net/ipv6") else [])]
            self._raw = [self._with(s) for s in sender.sockets(*((family, socket.SOCK_RAW, socket.IPPROTO_RAW) for family in families))]
            for raw in self._raw:
                raw.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _BUFFER)
                raw.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            self.route_again(True)
            self.large: list[socket.socket] = []
            try:
                self.large.append(self._with(large_segments.way_out(self.table, self.mark)))
            except OSError as e:
                log.info("what the guest sends leaves in small packets, which is slower: %s", e)
            try:
                self.change(*rejects.rules(self.table, self.mark))
            except OSError as e:
                log.info("a connection that home's firewall rejects may time out instead: %s", e)
        except BaseException:
            self.close()
            raise

    def _with(self, part: Part) -> Part:
        self._parts.callback(part.close)
        return part

    def change(self, *messages: Message) -> None:
        """Change the rules, at once."""
        if messages:
            self.table.make(messages)

    def carry(self, tunnel: socket.socket) -> int:
        """What comes by ``tunnel`` goes out from now on; what waits for the guest is to go there, once :meth:`pause` says so.  Returns
        what the relay calls it."""
        number = links.carry_queue(tunnel, self.guest.sock.fileno(), self.guest.number, self._ways(), self.mtu)
        self._tunnels[number] = self.guest, True
        return number

    def read(self, tunnel: int, queue: Queue) -> None:
        """That tunnel gets what waits in this queue, from the same word on."""
        links.change_queue(tunnel, queue.sock.fileno(), queue.number, self._ways(), self.mtu)
        self._tunnels[tunnel] = queue, True

    def pause(self, tunnel: int, on: bool) -> None:
        """See :func:`mig.trust.links.pause`."""
        links.pause(tunnel, on)
        self._tunnels[tunnel] = self._tunnels[tunnel][0], on

    def end(self, tunnel: int) -> None:
        """Its cell is gone."""
        links.end(tunnel)
        del self._tunnels[tunnel]

    def route_again(self, on: bool) -> None:
        """See :func:`mig.network.rules.unrouted`."""
        for raw in self._raw:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, rules.unrouted(self.mark) if on else self.mark)

    def segment_all(self) -> None:
        """Large segments leave by the raw sockets too from now on, in small packets that have the guest's sender."""
        self.large = []
        for tunnel, (queue, paused) in list(self._tunnels.items()):
            self.read(tunnel, queue)
            self.pause(tunnel, paused)

    def _ways(self) -> list[int]:
        return [s.fileno() for s in (self._raw[0], self._raw[-1], *self.large)]

    def close(self) -> None:
        """Leave nothing; idempotent."""
        self._parts.close()


def unable() -> str:
    """Why this node cannot lend its network; "" if it can.  Tries it, for a millisecond, and leaves nothing."""
    with contextlib.ExitStack() as parts:
        try:
            parts.callback(Queue().close)
            parts.callback((table := nft.Table(f"mig-try-{os.getpid()}")).close)
            way_in(table)
        except OSError as e:
            return str(e.strerror or e)
    return ""
