"""Runs the pool's machine (:mod:`mig.pool`) on real sockets and the real clock: sealed going out, opened coming in."""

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
from omdiscd.gossip.advertised_address import Near
from omdiscd.gossip.seal import OtherKey, Outlived, Reflected, Seal, SealError, SeenBefore
from omdiscd.gossip.sockets import GossipSockets, Wire

log = logging.getLogger(__name__)

_SHORTEST = 0.01
"""Seconds between two ticks at least."""
_QUIET = 60.0
"""Seconds before the same line is logged again."""
_OTHERS = 16
"""Addresses of other pools that are remembered."""
_AGAIN = 0.5
"""Seconds until a question that was not answered is sent again."""
_OUR_NUMBERS = itertools.count(1 << 24)
"""Of questions that are not the pool's probes, which have smaller ones."""


def clock() -> float:
    """Seconds of a clock that goes on while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Discovery:
    """``me`` gives our own fresh entry, ``changed`` hears of every change."""

    def __init__(
        self,
        pool: Pool,
        seal: Seal,
        wires: list[Wire],
        *,
        me: Callable[[], NodeInfo],
        changed: Callable[[Changed], None],
    ) -> None:
        self.pool, self.seal, self.wires, self._me, self._changed = pool, seal, wires, me, changed
        self._sockets = [GossipSockets(w, pool.me.port, self.received) for w in wires]
        self.near = Near()
        self.rejected = 0
        """Datagrams that were not sealed with our key, damaged or repeated."""
        self.strangers = Strangers()
        self.multicast_heard = 0
        self.last_heard: dict[int, float] = {}
        """When each node spoke to us itself, by :func:`clock`."""
        self._other_keys: dict[str, float] = {}
        self._asked: dict[int, asyncio.Future[None]] = {}
        self._said: dict[str, float] = {}
        self._knocking: set[asyncio.Task[None]] = set()
        self._ended: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._turn_at = 0.0

    @property
    def interfaces(self) -> list[str]:
        """Where hellos go to a group."""
        return list(dict.fromkeys(name for s in self._sockets if s.group for name in s.interfaces))

    @property
    def groups(self) -> list[str]:
        """To which hellos go."""
        return [s.group for s in self._sockets if s.group and s.interfaces]

    def follow(self, wires: list[Wire]) -> None:
        """Speak and hear on the interfaces of ``wires`` (otherwise as those of the beginning), which may have been away, or be new."""
        for sockets, wire_ in zip(self._sockets, wires, strict=False):
            for name, error in sockets.follow(wire_.interfaces):
                if error is None:
                    log.info("the group %s is heard on %s from now on", sockets.group, name)
                else:
                    self.say(f"no multicast on {name}: {error.strerror}")

    async def start(self) -> None:
        """Bind; raises ``OSError`` when the port is taken or the address is not ours."""
        for s in list(self._sockets):
            try:
                await s.open()
            except OSError as e:
                if s.addr != "::" or e.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                    raise
                self._sockets.remove(s)  # a kernel without IPv6

    async def run(self) -> None:
        """Gossip until cancelled."""
        self._ended = asyncio.get_running_loop().create_future()
        self._turn()
        try:
            await self._ended
        finally:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _turn(self) -> None:  # several times a second for ever: a callback costs half of what waking a task does
        try:
            self._apply(self.pool.tick(clock(), self._me()))
        except Exception as e:
            self._timer = None
            if self._ended is not None and not self._ended.done():
                self._ended.set_exception(e)
            return
        self._arm(self.pool.due())

    def _arm(self, due: float) -> None:
        self._turn_at = due
        self._timer = asyncio.get_running_loop().call_later(max(_SHORTEST, due - clock()), self._turn)

    def urgent(self) -> None:
        """Tell everybody now."""
        self._apply(self.pool.urgent(clock(), self._me()))

    def nodes(self) -> list[NodeInfo]:
        """All known nodes, ourselves included, with their ages."""
        return self.pool.nodes(clock())

    def records(self) -> list[NodeInfo]:
        """What seldom changes of all known nodes, ourselves included."""
        return self.pool.records()

    def other_keys(self) -> list[str]:
        """Addresses from which a datagram came lately that is sealed with a key which we have not."""
        return [addr for addr, when in self._other_keys.items() if clock() - when < _QUIET]

    def silent_for(self, node: int) -> float:
        """Seconds since it has spoken to us."""
        return clock() - self.last_heard.get(node, -math.inf)

    async def answers(self, node: NodeInfo, timeout: float) -> bool:
        """Whether a node answers when it is asked now, several times."""
        number = next(_OUR_NUMBERS)
        answer = self._asked[number] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout):
                while not answer.done():
                    self._send(Send((node.addr, node.port), Message(PING, number=number)))
                    await asyncio.wait([answer], timeout=_AGAIN)
        except TimeoutError:
            return False
        finally:
            del self._asked[number]
        return True

    def received(self, data: bytes, source: tuple[Any, ...], group: bool) -> None:
        """A datagram came in."""
        try:
            body = self.seal.open(data)
            message = wire.decode(body)
        except Reflected:
            # what we say to the group comes back by itself, and what we say to a seed that is another address of ours
            if not group and not addresses.interface_of(source[0]):
                self._refuse(source, "sends our own datagrams back to us")
            return
        except SealError as e:
            if group and isinstance(e, SeenBefore) and not isinstance(e, Outlived):
                return  # two of our cards are on one wire
            if isinstance(e, OtherKey):
                self._other_keys.pop(source[0], None)
                self._other_keys[source[0]] = clock()
                if len(self._other_keys) > _OTHERS:
                    del self._other_keys[next(iter(self._other_keys))]
            self._refuse(source, f"its datagrams are ignored: {e}")
            return
        except ValueError as e:
            self._refuse(source, f"its datagrams make no sense: {e}")
            return
        me = self.pool.me
        if group and message.sender != me.id:
            self.multicast_heard += 1
        if message.sender != me.id:
            self.near.heard(clock(), source[0])
            self.last_heard[message.sender] = clock()
        if message.kind == ACK and (asked := self._asked.get(message.number)) and not asked.done():
            asked.set_result(None)
        outcome = self.pool.datagram(clock(), (source[0], source[1]), message, group=group)
        if self.pool.clash:
            self.say(f"node {self.pool.clash} uses our id {me.id}: give one of the two another id in its configuration")
        self._apply(outcome)
        if self._timer is not None and (due := self.pool.news.due()) < self._turn_at:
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

    def say(self, text: str) -> None:
        """Log a warning, the same one not more often than once a minute."""
        now = time.monotonic()
        if now - self._said.get(text, -_QUIET) >= _QUIET:
            if len(self._said) > 1000:
                self._said.clear()
            self._said[text] = now
            log.warning("%s", text)

    # -- inside -------------------------------------------------------------------------------------------------------------------

    def _apply(self, outcome: Actions) -> None:
        for s in outcome.sends:
            self._send(s)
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
                self.say(f"cannot send to {send.to[0]}: {e.strerror}")
            return
        for s in self._sockets:
            for name in s.interfaces if s.group else ():
                try:
                    s.send_to_group(self.seal.seal(body), name)  # each its own: who hears two of them would take one for a repetition
                except OSError as e:
                    self.say(f"no hello on {name}: {e.strerror}")

    def _socket(self, addr: str) -> GossipSockets:
        for s in self._sockets:
            if s.v6 == (":" in addr):
                return s
        raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))

    async def _knock(self, k: Knock) -> None:
        """Whether its kernel takes a connection: that needs no daemon that gets CPU time."""
        family = socket.AF_INET6 if ":" in k.to[0] else socket.AF_INET
        answered = False
        with socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK) as s:
            with contextlib.suppress(OSError, TimeoutError):
                await asyncio.wait_for(asyncio.get_running_loop().sock_connect(s, k.to), 2 * self.pool.timing.timeout_s)
                answered = True
        self._apply(self.pool.knocked(clock(), k.node, answered))
