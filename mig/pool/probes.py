"""SWIM's failure detector: probe one node directly, then indirectly through others, and only then suspect it.

See Das, Gupta, Motivala: *SWIM*, DSN 2002. Lifeguard's local health awareness is added: a node that gets no replies at all, not even the
NACKs of its helpers, is probably slow itself and lengthens its timeouts.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator

from mig.pool.message import ACK, ASK, NACK, PING, Message
from mig.pool.table import Table
from mig.pool.timing import Timing
from mig.records import record

PATIENT = 8
"""The maximum local health awareness, at which probes take nine times as long."""
_VERIFIED = 10
"""The maximum number of concurrent probes of nodes reported dead. Thousands are queued when half of a large pool is lost."""
_VERIFY_S = 0.02
"""The mean interval in seconds between such probes. Live nodes answer at once, and their replies report more deaths."""
_VERIFY_BURST = 20
"""The number of such probes that may be sent back to back after an idle period, so that a few deaths are verified at once."""


@record()
class _Probe:
    target: int
    indirect_at: float
    """The time at which indirect probes are requested."""
    end: float
    again: float
    """The time at which the ping is retransmitted."""
    pause: float
    asked: int = 0
    refused: int = 0
    told: bool = False
    """Whether the target was reported dead by others."""


@record()
class _Relay:
    origin: int
    number: int
    target: int
    end: float


class Probes:
    """The probes that one node has in progress. Methods return messages to send, each with the receiver's node ID."""

    def __init__(self, table: Table, timing: Timing, rng: random.Random) -> None:
        self.table, self.timing, self.rng = table, timing, rng
        self.awareness = 0
        self._number = rng.randrange(1 << 16)
        self._probes: dict[int, _Probe] = {}
        self._relays: dict[int, _Relay] = {}
        self._round: Iterator[int] = iter(())
        self._verify_next = -math.inf

    def due(self) -> float:
        """Return the next deadline of any probe, or infinity if none is in progress."""
        if not self._probes and not self._relays:
            return math.inf
        ends = [min(p.again, p.end if p.asked else p.indirect_at) for p in self._probes.values()]
        return min(ends + [r.end for r in self._relays.values()], default=math.inf)

    def start(self, now: float, suspect: int | None = None) -> tuple[int, Message] | None:
        """Start a probe of ``suspect``, or of the next node in turn. Return the target and the ping, or None if there is no node."""
        target = self._choose() if suspect is None else suspect
        if target is None:
            return None
        return self._begin(now, target, 1 + self.awareness, told=False)

    def verify(self, now: float, node: int) -> tuple[int, Message]:
        """Start a probe of a node that was reported dead. It needs no helpers or extended timeout, because the reporter already used
        both.
        """
        self._verify_next = max(self._verify_next, now - _VERIFY_BURST * _VERIFY_S) + _VERIFY_S
        return self._begin(now, node, 1, told=True)

    def room(self, now: float) -> bool:
        """Return whether the rate limit allows another :meth:`verify` now."""
        return now >= self._verify_next and sum(p.told for p in self._probes.values()) < _VERIFIED

    def look(self, now: float) -> tuple[list[tuple[int, Message]], list[int], list[int]]:
        """Advance the probes to ``now``. Return the messages to send, the nodes to test by TCP, and the nodes that did not answer."""
        sends: list[tuple[int, Message]] = []
        knocks: list[int] = []
        silent: list[int] = []
        for n, p in list(self._probes.items()):
            if now >= p.again and now < p.end:
                sends.append((p.target, Message(PING, number=n)))
                p.again = now + p.pause
            if not p.asked and now >= p.indirect_at:
                helpers = [] if p.told else self._helpers(p.target)
                sends += [(h, Message(ASK, number=n, subject=p.target)) for h in helpers]
                p.asked = max(1, len(helpers))
                knocks.append(p.target)
                if not helpers:
                    p.refused = 1  # nobody to blame ourselves by
            elif p.asked and now >= p.end:
                del self._probes[n]
                self.awareness = min(PATIENT, self.awareness + max(0, p.asked - p.refused))
                silent.append(p.target)
        for n, r in list(self._relays.items()):
            if now >= r.end:
                del self._relays[n]
                sends.append((r.origin, Message(NACK, number=r.number, subject=r.target)))
        return sends, knocks, silent

    def asked(self, now: float, m: Message) -> tuple[int, Message] | None:
        """Handle an ASK: probe ``m.subject`` on behalf of the sender."""
        if not self.table.knows(m.subject) or len(self._relays) > 1000:
            return None
        n = self._next()
        self._relays[n] = _Relay(m.sender, m.number, m.subject, now + self.timing.timeout_s * 0.8)
        return m.subject, Message(PING, number=n)

    def answered(self, m: Message) -> tuple[int, Message] | None:
        """Handle an ACK or NACK. Return the ACK to forward if the probe was on another node's behalf."""
        if m.kind == NACK:
            if p := self._probes.get(m.number):
                p.refused += 1
            return None
        if r := self._relays.pop(m.number, None):
            return r.origin, Message(ACK, number=r.number, subject=r.target)
        if self._probes.pop(m.number, None):
            self.awareness = max(0, self.awareness - 1)
        return None

    def slept(self) -> None:
        """Discard the probes in progress after this node was suspended, because their timeouts mean nothing."""
        self._probes.clear()
        self._relays.clear()
        self.awareness = min(PATIENT, self.awareness + 1)

    def _begin(self, now: float, target: int, slow: int, *, told: bool) -> tuple[int, Message]:
        t, n = self.timing, self._next()
        pause = t.probe_s * slow / t.pings if t.pings > 1 else math.inf
        self._probes[n] = _Probe(target, now + t.timeout_s * slow, now + t.probe_s * slow, now + pause, pause, told=told)
        return target, Message(PING, number=n)

    def _next(self) -> int:
        self._number = self._number % 0xFFFFFF + 1
        return self._number

    def _choose(self) -> int | None:
        busy = {p.target for p in self._probes.values()}
        best: int | None = None
        for _ in range(self.timing.choices):
            node = self._turn()
            if node is None:
                break
            if node not in busy and (best is None or self.table.made[node] < self.table.made[best]):
                best = node
        return best

    def _turn(self) -> int | None:
        """Return the next node in the round-robin, which visits each node once in a random order."""
        for _ in range(2):
            for node in self._round:
                if self.table.knows(node) and self.table.states[node] <= 1:
                    return node
            self._round = self._permuted(self.table.up_as_it_is())
        return None

    def _permuted(self, nodes: list[int]) -> Iterator[int]:
        """Yield ``nodes`` in a pseudo-random order without copying the list, using a stride that is coprime to its length."""
        count = len(nodes)
        if not count:
            return
        step = self.rng.randrange(1, count + 1)
        while math.gcd(step, count) != 1:
            step = self.rng.randrange(1, count + 1)
        at = self.rng.randrange(count)
        for _ in range(count):
            yield nodes[at]
            at = (at + step) % count

    def _helpers(self, target: int) -> list[int]:
        up = self.table.up()
        few = self.rng.sample(up, min(len(up), self.timing.helpers + 1))
        return [h for h in few if h != target and self.table.states[h] == 0][: self.timing.helpers]
