"""The kernel objects that carry a guest's packets at home: netfilter queues, the rules that fill them, and raw sockets for output.

The kernel removes all of them when this process exits, even after a crash.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import socket

from mig.kernel.netlink import Message
from mig.network import external_contact, large_segments, nft, rejects, rules
from mig.network.queue import Queue, way_in
from mig.network.sender import Sender
from mig.network.sockets import RECVERR
from mig.trust import relay_control

log = logging.getLogger(__name__)


_MARK = 0x6D690000
_SO_SNDBUFFORCE = 32
_BUFFER = 8 << 20
_is_able = False


class Wiring:
    """The queues, rules and raw sockets of a guest that sends as ``sender``. ``mtu`` is that of its cell. Raises ``OSError``."""

    def __init__(self, sender: Sender, mtu: int) -> None:
        self.mtu = mtu
        self._parts = contextlib.ExitStack()
        self._tunnels: dict[int, tuple[Queue, bool]] = {}
        """The queue that each tunnel reads and whether it is paused, by the relay's connection number."""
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
                raw.setsockopt(*RECVERR[raw.family], 1)  # else a send succeeds although the interface's queue drops the packet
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

    def _with[Part: (Queue, nft.Table, socket.socket)](self, part: Part) -> Part:
        self._parts.callback(part.close)
        return part

    def change(self, *messages: Message) -> None:
        """Apply these rule changes atomically."""
        if messages:
            self.table.make(messages)

    def carry(self, tunnel: socket.socket) -> int:
        """Hand ``tunnel`` to the relay, and return its connection number.

        The cell's packets go out at once; packets for the guest flow only after :meth:`pause` has resumed the tunnel.
        """
        number = relay_control.carry_queue(tunnel, self.guest.sock.fileno(), self.guest.number, self._ways(), self.mtu)
        self._tunnels[number] = self.guest, True
        return number

    def read(self, tunnel: int, queue: Queue) -> None:
        """Switch ``tunnel`` to reading ``queue``. The tunnel stays paused until :meth:`pause` resumes it."""
        relay_control.change_queue(tunnel, queue.sock.fileno(), queue.number, self._ways(), self.mtu)
        self._tunnels[tunnel] = queue, True

    def pause(self, tunnel: int, on: bool) -> None:
        """Pause (``on``) or resume the tunnel's reading of its queue; see :func:`mig.trust.relay_control.pause`."""
        relay_control.pause(tunnel, on)
        self._tunnels[tunnel] = self._tunnels[tunnel][0], on

    def end(self, tunnel: int) -> None:
        """Close a tunnel whose cell is gone."""
        relay_control.end(tunnel)
        del self._tunnels[tunnel]

    def route_again(self, on: bool) -> None:
        """Set whether outgoing packets are routed a second time, by protocol and ports; see :func:`mig.network.rules.unrouted`."""
        for raw in self._raw:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, rules.unrouted(self.mark) if on else self.mark)

    def segment_all(self) -> None:
        """Send large segments through the raw sockets too from now on, as small packets that carry the guest's identity."""
        self.large = []
        for tunnel, (queue, paused) in list(self._tunnels.items()):
            self.read(tunnel, queue)
            self.pause(tunnel, paused)

    def _ways(self) -> list[int]:
        return [s.fileno() for s in (self._raw[0], self._raw[-1], *self.large)]

    def close(self) -> None:
        """Remove all queues, rules and sockets; idempotent."""
        self._parts.close()


def is_able() -> bool:
    """Return whether :func:`unable` has succeeded in this process, and so will not block."""
    return _is_able


def unable() -> str:
    """Return why this node cannot lend its network, or "" if it can. The probe leaves nothing behind, and its success is cached."""
    global _is_able
    if _is_able:
        return ""
    with contextlib.ExitStack() as parts:
        try:
            parts.callback(Queue().close)
            parts.callback((table := nft.Table(f"mig-try-{secrets.token_hex(8)}")).discard)
            way_in(table)
        except OSError as e:
            return str(e.strerror or e)
    _is_able = True
    return ""
