"""Drives the gossip state machine (:mod:`mig.pool`) with real sockets and the real clock, encrypting and decrypting its datagrams."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import logging
import math
import os
import socket
import time
from collections.abc import Callable
from typing import Any

from mig.model import NodeInfo
from mig.pool import wire
from mig.pool.message import ACK, PING, Message
from mig.pool.pool import GROUP, Actions, Changed, Knock, Pool, Send
from mig.trust.rejected_peers import Strangers
from omdiscd.gossip import addresses
from omdiscd.gossip.advertised_address import AdvertisedAddress
from omdiscd.gossip.seal import OtherKey, Outlived, Reflected, Seal, SealError, SeenBefore
from omdiscd.gossip.sockets import Binding, GossipSockets

log = logging.getLogger(__name__)

_SHORTEST = 0.01
"""Minimum seconds between two ticks."""
_QUIET = 60.0
"""Seconds before the same line is logged again."""
_OTHERS = 16
"""Maximum number of remembered addresses that belong to other pools."""
_RETRANSMIT_S = 0.5
"""Seconds before an unanswered ping is retransmitted."""
_OUR_NUMBERS = itertools.count(1 << 24)
"""Sequence numbers for this module's pings, above those of the state machine's own probes."""


def clock() -> float:
    """Return seconds on a monotonic clock that includes time in suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Discovery:
    """The gossip service of this node. ``me`` returns the node's current entry; ``changed`` is called at each membership change."""

    def __init__(
        self,
        pool: Pool,
        seal: Seal,
        bindings: list[Binding],
        *,
        me: Callable[[], NodeInfo],
        changed: Callable[[Changed], None],
    ) -> None:
        self.pool, self.seal, self.bindings, self._me, self._changed = pool, seal, bindings, me, changed
        self._sockets = [GossipSockets(w, pool.me.port, self.received) for w in bindings]
        self.advertised = AdvertisedAddress()
        self.on_readdressed: Callable[[], None] = lambda: None
        """Called when another node's address has changed."""
        self.rejected = 0
        """Number of datagrams rejected as sealed with another key, damaged or replayed."""
        self.strangers = Strangers()
        self.multicast_heard = 0
        self.last_heard: dict[int, float] = {}
        """Time (:func:`clock`) of the last datagram received directly from each node, by node id."""
        self._other_keys: dict[str, float] = {}
        self._pings: dict[int, asyncio.Future[None]] = {}
        self._logged_at: dict[str, float] = {}
        self._knocking: set[asyncio.Task[None]] = set()
        self._ended: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tick_at = 0.0

    @property
    def interfaces(self) -> list[str]:
        """Return the interfaces on which hellos are multicast."""
        return list(dict.fromkeys(name for s in self._sockets if s.group for name in s.interfaces))

    @property
    def groups(self) -> list[str]:
        """Return the multicast groups to which hellos are sent."""
        return [s.group for s in self._sockets if s.group and s.interfaces]

    def follow(self, bindings: list[Binding]) -> None:
        """Switch multicast to the interfaces of ``bindings``, joining those that are new or have come back. Addresses and groups do not
        change.
        """
        for sockets, binding in zip(self._sockets, bindings, strict=False):
            for name, error in sockets.follow(binding.interfaces):
                if error is None:
                    log.info("joined multicast group %s on %s", sockets.group, name)
                else:
                    self.warn(f"no multicast on {name}: {error.strerror}")

    def start(self) -> None:
        """Bind the gossip sockets. Raises ``OSError`` if the port is in use or the address is not local."""
        for s in list(self._sockets):
            try:
                s.open()
            except OSError as e:
                if s.addr != "::" or e.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                    raise
                self._sockets.remove(s)  # a kernel without IPv6

    async def run(self) -> None:
        """Gossip until cancelled."""
        self._ended = asyncio.get_running_loop().create_future()
        self._tick()
        try:
            await self._ended
        finally:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _tick(self) -> None:  # several times a second for ever: a callback costs half of what waking a task does
        self._timer = None
        try:
            for s in self._sockets:  # a probe must not fail because we are late in reading its reply
                s.drain()
            self._apply(self.pool.tick(clock(), self._me()))
        except Exception as e:
            if self._ended is not None and not self._ended.done():
                self._ended.set_exception(e)
            return
        self._arm(self.pool.due())

    def _arm(self, due: float) -> None:
        self._tick_at = due
        self._timer = asyncio.get_running_loop().call_later(max(_SHORTEST, due - clock()), self._tick)

    def urgent(self) -> None:
        """Announce this node's current entry to the pool immediately."""
        self._apply(self.pool.urgent(clock(), self._me()))

    def nodes(self) -> list[NodeInfo]:
        """Return all known nodes, including this one, each with the age of its entry."""
        return self.pool.nodes(clock())

    def records(self) -> list[NodeInfo]:
        """Return the rarely changing part of each known node's entry, including this node's."""
        return self.pool.records()

    def other_keys(self) -> list[str]:
        """Return the addresses that recently sent a datagram sealed with an unknown cluster key."""
        return [addr for addr, when in self._other_keys.items() if clock() - when < _QUIET]

    def silent_for(self, node: int) -> float:
        """Return the seconds since the last datagram from ``node``; infinity if there was none."""
        return clock() - self.last_heard.get(node, -math.inf)

    async def answers(self, node: NodeInfo, timeout: float) -> bool:
        """Ping ``node`` repeatedly, and return whether it answers within ``timeout`` seconds."""
        number = next(_OUR_NUMBERS)
        answer = self._pings[number] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout):
                while not answer.done():
                    self._send(Send((node.addr, node.port), Message(PING, number=number)))
                    await asyncio.wait([answer], timeout=_RETRANSMIT_S)
        except TimeoutError:
            return False
        finally:
            del self._pings[number]
        return True

    def received(self, data: bytes, source: tuple[Any, ...], group: bool) -> None:
        """Decrypt an incoming datagram and pass it to the state machine. ``group`` is true if it came by multicast."""
        try:
            body = self.seal.open(data)
            message = wire.decode(body)
        except Reflected:
            # our own multicast loops back, as do datagrams to a seed that is another local address
            if not group and not addresses.interface_of(source[0]):
                self._refuse(source, "sends our own datagrams back to us")
            return
        except SealError as e:
            if group and isinstance(e, SeenBefore) and not isinstance(e, Outlived):
                return  # two local interfaces are on the same link
            if isinstance(e, OtherKey):
                self._other_keys.pop(source[0], None)
                self._other_keys[source[0]] = clock()
                if len(self._other_keys) > _OTHERS:
                    del self._other_keys[next(iter(self._other_keys))]
            self._refuse(source, f"its datagrams are ignored: {e}")
            return
        except ValueError as e:
            self._refuse(source, f"its datagrams are malformed: {e}")
            return
        me = self.pool.me
        if group and message.sender != me.id:
            self.multicast_heard += 1
        if message.sender != me.id:
            self.advertised.heard(clock(), source[0])
            self.last_heard[message.sender] = clock()
        if message.kind == ACK and (asked := self._pings.get(message.number)) and not asked.done():
            asked.set_result(None)
        outcome = self.pool.datagram(clock(), (source[0], source[1]), message, group=group)
        if self.pool.clash:
            self.warn(f"node {self.pool.clash} uses our id {me.id}: give one of the two another id in its configuration")
        self._apply(outcome)
        if self._timer is not None and (due := self.pool.news.due()) < self._tick_at:
            self._timer.cancel()
            self._arm(due)

    def _refuse(self, source: tuple[Any, ...], why: str) -> None:
        self.rejected += 1
        self.strangers.say(log, str(source[0]), why)

    def close(self) -> None:
        """Close all sockets."""
        for s in self._sockets:
            s.close()
        for t in self._knocking:
            t.cancel()

    def warn(self, text: str) -> None:
        """Log a warning, at most once a minute for the same text."""
        now = time.monotonic()
        if now - self._logged_at.get(text, -_QUIET) >= _QUIET:
            if len(self._logged_at) > 1000:
                self._logged_at.clear()
            self._logged_at[text] = now
            log.warning("%s", text)

    # -- inside -------------------------------------------------------------------------------------------------------------------

    def _apply(self, outcome: Actions) -> None:
        for s in outcome.sends:
            self._send(s)
        if outcome.is_readdressed:
            self.on_readdressed()
        for c in outcome.changes:
            self._changed(c)
        for k in outcome.knocks:
            task = asyncio.ensure_future(self._knock(k))
            self._knocking.add(task)
            task.add_done_callback(self._knocking.discard)

    def _send(self, send: Send) -> None:
        body = wire.encode(send.message)
        if send.to != GROUP:
            try:
                self._socket(send.to[0]).send(self.seal.seal(body), send.to)
            except OSError as e:
                # a full buffer, a route that is gone, an ICMP answer to an earlier datagram: the next interval tries again
                self.warn(f"cannot send to {send.to[0]}: {e.strerror}")
            return
        for s in self._sockets:
            for name in s.interfaces if s.group else ():
                try:
                    s.send_to_group(self.seal.seal(body), name)  # sealed per interface: a peer that gets both would reject one as a replay
                except OSError as e:
                    self.warn(f"no hello on {name}: {e.strerror}")

    def _socket(self, addr: str) -> GossipSockets:
        for s in self._sockets:
            if s.v6 == (":" in addr):
                return s
        raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))

    async def _knock(self, k: Knock) -> None:
        """Probe a silent node with a TCP connect, which its kernel accepts even if its daemon is starved of CPU."""
        family = socket.AF_INET6 if ":" in k.to[0] else socket.AF_INET
        answered = False
        with socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK) as s:
            with contextlib.suppress(OSError, TimeoutError):
                await asyncio.wait_for(asyncio.get_running_loop().sock_connect(s, k.to), 2 * self.pool.timing.timeout_s)
                answered = True
        self._apply(self.pool.knocked(clock(), k.node, answered))
