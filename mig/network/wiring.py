"""What carries a guest's packets at its home: queues in which those for it wait, the rules that put them there, and the way out.

All of it ends with this process, whatever ends that.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
from collections.abc import Callable
from typing import TypeVar

from mig.kernel.netlink import Message
from mig.network import large, nft, rules
from mig.network.queue import Queue
from mig.trust import links

log = logging.getLogger(__name__)

Part = TypeVar("Part", Queue, nft.Table, socket.socket)

_MARK = 0x6D690000
_SO_SNDBUFFORCE = 32
_BUFFER = 8 << 20


class Wiring:
    """Of a guest whose own ports begin at ``first``; ``mtu``: bytes of the largest packet of its cell.  Raises ``OSError``."""

    def __init__(self, first: int, mtu: int) -> None:
        self.mtu = mtu
        self._parts = contextlib.ExitStack()
        try:
            self.guest, self.wait, self.ask = (self._with(Queue()) for _ in range(3))
            self.mark = _MARK | self.guest.number
            self.table = self._with(nft.Table(f"mig-{os.getpid()}"))
            self.put = _way_into_queues(self.table)
            guest, wait, ask = (self.put(q.number) for q in (self.guest, self.wait, self.ask))
            self.change(*rules.all_of(self.table, rules.Numbers(self.mark, guest, wait, ask, first)))
            self._raw = [self._way_out(socket.AF_INET)]
            with contextlib.suppress(OSError):  # a kernel without IPv6 gets no such packets
                self._raw.append(self._way_out(socket.AF_INET6))
            self._large: list[socket.socket] = []
            try:
                self._large.append(self._with(large.way_out(self.table, self.mark)))
            except OSError as e:
                log.info("what the guest sends leaves in small packets, which is slower: %s", e)
        except BaseException:
            self.close()
            raise

    def _with(self, part: Part) -> Part:
        self._parts.callback(part.close)
        return part

    def _way_out(self, family: int) -> socket.socket:
        raw = self._with(socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW))
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self.mark)
        raw.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _BUFFER)
        return raw

    def change(self, *messages: Message) -> None:
        """Change the rules, at once."""
        if messages:
            self.table.make(messages)

    def carry(self, tunnel: socket.socket) -> int:
        """What comes by ``tunnel`` goes out from now on; what waits for the guest is to go there, once :func:`mig.trust.links.pause` says
        so.  Returns what the relay calls it."""
        return links.carry_queue(tunnel, self.guest.sock.fileno(), self.guest.number, self._ways(), self.mtu)

    def read(self, tunnel: int, queue: Queue) -> None:
        """That tunnel gets what waits in this queue, from the same word on."""
        links.change_queue(tunnel, queue.sock.fileno(), queue.number, self._ways(), self.mtu)

    def _ways(self) -> list[int]:
        return [s.fileno() for s in (self._raw[0], self._raw[-1], *self._large)]

    def close(self) -> None:
        """Leave nothing; idempotent."""
        self._parts.close()


def _way_into_queues(table: nft.Table) -> Callable[[int], bytes]:
    """Make the table; how a rule of this kernel puts a packet into a queue.  Raises ``OSError``."""
    for way in (nft.queue, nft.old_queue):
        try:
            table.make([table.table(), table.chain("first"), table.rule("first", way(0))])
        except FileNotFoundError:  # a kernel without that expression
            if way is nft.old_queue:
                raise
        else:
            return way
    raise AssertionError


def unable() -> str:
    """Why this node cannot lend its network; "" if it can.  Tries it, for a millisecond, and leaves nothing."""
    with contextlib.ExitStack() as parts:
        try:
            parts.callback(Queue().close)
            parts.callback((table := nft.Table(f"mig-try-{os.getpid()}")).close)
            _way_into_queues(table)
        except OSError as e:
            return str(e.strerror or e)
    return ""
