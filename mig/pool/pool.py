"""One node's view of its pool: takes datagrams and time, and returns messages to send, nodes to test by TCP, and state changes.

``now`` is in seconds on any monotonic clock. It should keep running during suspend, so that a suspended node notices its absence.
Randomness and the network are supplied by the caller too.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Iterable

from mig.model import NodeInfo
from mig.pool import repair, wire
from mig.pool.actions import GROUP, Actions, Changed, Knock, Send
from mig.pool.loads import Loads
from mig.pool.members import Members
from mig.pool.message import ACK, ASK, DEAD, HELLO, LEFT, NACK, NEWS, PING, REPAIR, SUSPECT, Message, Rumor, Sample
from mig.pool.probes import Probes
from mig.pool.table import load_of
from mig.pool.timing import Timing
from mig.pool.urgent import Urgent

__all__ = ["GROUP", "Actions", "Changed", "Knock", "Pool", "Send", "Timing"]

_ANSWERS = 8
"""The average number of nodes that answer a multicast hello. Answers from all of a large pool would be a storm."""
_HELLOS = 4
"""The number of multicast hellos that all nodes together send in ``hello_s``. Every node receives each of them."""
_PASS_ON = 3
"""The number of random nodes to which urgent news is forwarded. A fraction e^-3 of the pool misses it, and learns it by normal gossip."""
_WANTED = 32
"""Records asked for in one datagram."""
_BURST = 8
"""The maximum number of datagrams with records sent in reply to one request."""


class Pool:
    """The gossip state machine of one node. Its inputs are :meth:`tick`, :meth:`datagram`, :meth:`urgent` and :meth:`knocked`."""

    def __init__(self, me: NodeInfo, seeds: Iterable[tuple[str, int]], timing: Timing, rng: random.Random, now: float) -> None:
        self.seeds, self.timing, self.rng = list(seeds), timing, rng
        self.members = Members(me, timing)
        self.table = self.members.table
        self.loads = Loads(self.table, me.id, me.incarnation // 100 - int(now * 10))
        self.loads.publish(load_of(me), int(now * 10))  # a datagram may be answered before the first tick
        self.probes = Probes(self.table, timing, rng)
        self.news = Urgent(timing.gather_s)
        self.me = me
        self._started = self._ticked = self._heard = now
        self._hello_due = self._group_due = self._publish_due = now
        self._gossip_due = now
        self._probe_due = now + timing.probe_s * rng.random()
        self._repair_due = now + timing.repair_s * rng.random()
        self._part = rng.randrange(1 << 16)

    # -- looking ------------------------------------------------------------------------------------------------------------------

    @property
    def clash(self) -> str:
        """Address of another node that uses our id; "" while there is none."""
        return self.members.clash

    def nodes(self, now: float) -> list[NodeInfo]:
        """All known nodes, ourselves included, by id, with their ages."""
        t = int(now * 10)
        return sorted([dataclasses.replace(self.me, age_s=0.0), *(self.table.info(i, t) for i in self.table.ids)], key=lambda n: n.id)

    def records(self) -> list[NodeInfo]:
        """Return the records of all known nodes, including this one, without their loads. Cheaper than :meth:`nodes`."""
        return [self.me, *(self.table.record(i) for i in self.table.ids)]

    def due(self) -> float:
        """Return the time at which :meth:`tick` must next be called."""
        own = min(self._hello_due, self._gossip_due, self._probe_due, self._repair_due)
        return min(own, self.probes.due(), self.members.due(), self.news.due())

    # -- inputs -------------------------------------------------------------------------------------------------------------------

    def tick(self, now: float, me: NodeInfo) -> Actions:
        """Run everything that is due at ``now``. ``me`` is this node's current entry."""
        out = Actions()
        self._update_self(now, me)
        for node in self.members.expired(now, out):
            self._at_once(now, [Rumor(node, self.table.incarnations[node], DEAD, self.me.id)], [], out, but=node)
        if now >= self.news.due():
            self._pass_on(now, out)
        if now >= self._publish_due:
            self._publish_due = now + self.timing.gossip_s
            self.loads.publish(load_of(me), int(now * 10))
        if now >= self._hello_due:
            self._hellos(now, out)
        if now >= self._gossip_due:
            self._gossip(now, out)
        if now >= self._probe_due:
            self._probe_due = now + self.timing.probe_s
            if probe := self.probes.start(now):
                self._to(*probe, out)
                self._with_loads(now, probe[1])
        self._advance_probes(now, out)
        self._verify(now, out)
        if now - self._heard > self.timing.suspect_s and self.timing.evidence:
            self._heard = now
            self.members.alone(now, out)
            # A few other nodes may be on our side of the partition, and random probes would rarely find them. Each that answers is cleared.
            for node in self.table.up():
                self._send(node, Message(PING), out)
        if now >= self._repair_due:
            self._repair_due = now + self.timing.repair_s * (0.75 + self.rng.random() / 2)
            self._repair(out)
        return out

    def urgent(self, now: float, me: NodeInfo) -> Actions:
        """Announce at once a change of this node's entry that cannot wait, such as a block, a login or leaving."""
        out = Actions()
        self._update_self(now, me)
        self.loads.publish(load_of(me), int(now * 10))
        rumors = [self.members.own()] if me.state == "left" else []
        up = self.table.up()
        for node in up if len(up) <= 4 * self.timing.fanout else self.rng.sample(up, 2 * self.timing.fanout):
            m = Message(NEWS, urgent=True, rumors=list(rumors))
            self._fill(m, now, own_record=self.members.changed_record)
            self._send(node, m, out)
        self.members.changed_record = False
        return out

    def knocked(self, now: float, node: int, answered: bool) -> Actions:
        """Handle the result of a :class:`Knock`: whether the node's kernel accepted a TCP connection."""
        out = Actions()
        self._wake(now)
        if self.members.knocked(now, node, answered):
            self.members.confirm(now, node, out)
        return out

    def datagram(self, now: float, source: tuple[str, int], m: Message, *, group: bool = False) -> Actions:
        """Handle a message received from ``source``. ``group`` says that it came by multicast."""
        out = Actions()
        self._wake(now)
        for r in m.records:
            self.members.record(now, r, out)
        self._heard = now
        out.is_readdressed |= self.table.heard(m.sender, source[0])
        if m.sender == self.me.id and source[0].partition("%")[0] != self.me.addr:
            self.members.clash = source[0]
        if m.sender == self.me.id:
            return out  # our own hello to the group; another one's record with our id was seen above
        news = [r for r in m.rumors if self.members.rumor(now, r, out)]
        tenths = int(now * 10)
        fresh, unknown = self.loads.take(m.loads, tenths) if m.loads else ([], [])
        self.members.signs_of_life(now, fresh, m.sender, out)
        if m.urgent and (news or fresh):
            self._at_once(now, news, fresh, out, but=m.sender)
        self._answer(now, source, m, out, group=group)
        self._exchange_records(now, source, m, unknown, out)
        self._verify(now, out)
        if news or m.records:
            self._hurry(now)
        if self.members.refuting:
            self._refute(now, source, out)
        return out

    # -- time ---------------------------------------------------------------------------------------------------------------------

    def _wake(self, now: float) -> None:
        slept = now - self._ticked
        if slept > self.timing.slept_s + self.timing.gossip_s:
            self.members.shift(int(slept * 10))
            self.probes.slept()
            self._heard = now
        self._ticked = now

    def _update_self(self, now: float, me: NodeInfo) -> None:
        self._wake(now)
        self.me = me
        self.members.look_at(me)

    def _hellos(self, now: float, out: Actions) -> None:
        early = now - self._started < self.timing.early_s
        self._hello_due = now + (self.timing.gossip_s if early else self.timing.hello_s)
        t, mine = self.table, (self.me.addr, self.me.port)
        up = {t.address(i) for i in t.up()} if self.seeds else set()
        to = [s for s in self.seeds if s not in up and s != mine]
        # dead nodes too: a cable that is plugged in again joins both halves where multicast does not reach
        lost = [i for i in t.gone if t.states[i] == DEAD]
        to += [t.address(i) for i in (lost if len(lost) <= 6 else self.rng.sample(lost, 6))]
        if early or now >= self._group_due:
            to.insert(0, GROUP)
            self._group_due = now + self.timing.hello_s * max(1.0, t.size() / _HELLOS) * (0.75 + self.rng.random() / 2)
        for a in dict.fromkeys(to):
            out.sends.append(Send(a, Message(HELLO, records=[self.members.own_record()], loads=[self.loads.own(int(now * 10))])))

    def _gossip(self, now: float, out: Actions) -> None:
        self._gossip_due = now + self._interval() * (0.9 + self.rng.random() / 5)
        up = self.table.up()
        if up:
            node = self.rng.choice(up)
            m = Message(NEWS)
            self._fill(m, now)
            if m.loads or m.rumors:
                self._send(node, m, out)

    def _interval(self) -> float:
        """Return the seconds between two gossip datagrams."""
        if not wire.all_fit(self.table.size()):
            return self.timing.gossip_s / self.timing.fanout
        at_rest = self._probes_carry_loads() and not self.members.rumors
        return self.timing.gossip_s / (1 if at_rest else self.timing.small_fanout)

    def _probes_carry_loads(self) -> bool:
        """Return whether probes and their replies carry the loads, as they do if all loads fit into one datagram. That halves the
        traffic.
        """
        return self.timing.loads and wire.all_fit(self.table.size())

    def _hurry(self, now: float) -> None:
        """Bring the next gossip forward, because there may be a new rumour to spread."""
        if self._probes_carry_loads():
            self._gossip_due = min(self._gossip_due, now + self._interval())

    def _advance_probes(self, now: float, out: Actions) -> None:
        if now < self.probes.due():
            return
        sends, knocks, silent = self.probes.look(now)
        for node, m in sends:
            self._to(node, m, out)
        for node in knocks:
            if self.timing.knock and self.table.states[node] <= SUSPECT:
                out.knocks.append(Knock(node, self.table.address(node)))
        for node in silent:
            self.members.suspect(now, node, out)
            if (node in self.members.busy or self.members.dying(now, node)) and (probe := self.probes.start(now, node)):
                self._to(*probe, out)
            self._hurry(now)

    def _verify(self, now: float, out: Actions) -> None:
        """Probe the nodes that others have reported dead."""
        while self.members.told and self.probes.room(now) and (node := self.members.next_told()) is not None:
            self._send(*self.probes.verify(now, node), out)

    def _repair(self, out: Actions) -> None:
        up = self.table.up()
        if up:
            self._part += 1
            d = repair.digest(self.table, self.members.own(), self._part)
            self._send(self.rng.choice(up), Message(REPAIR, digest=d), out)

    # -- answers ------------------------------------------------------------------------------------------------------------------

    def _answer(self, now: float, source: tuple[str, int], m: Message, out: Actions, *, group: bool) -> None:
        if m.kind == PING:
            reply = Message(ACK, number=m.number)
            reply.rumors = self.members.rumors.take(wire.rumors_that_fit(reply), self._limit())
            self._with_loads(now, reply)
            out.sends.append(Send(source, reply))
        elif m.kind in (ACK, NACK):
            if passed := self.probes.answered(m):
                self._to(*passed, out)
            if m.kind == ACK:
                self.members.alive(now, m.subject or m.sender, out)
        elif m.kind == ASK:
            if ping := self.probes.asked(now, m):
                self._to(*ping, out)
        elif m.kind == HELLO:
            if not group or self.rng.random() < _ANSWERS / self.table.size():
                reply = Message(NEWS)
                self._fill(reply, now, own_record=True)
                out.sends.append(Send(source, reply))
        elif m.kind == REPAIR and m.digest:
            self._compare(source, m, out)

    def _compare(self, source: tuple[str, int], m: Message, out: Actions) -> None:
        assert m.digest
        held = repair.differing(self.table, self.members.own(), m.digest)
        if not held:
            return
        reply = Message(REPAIR, number=1)
        if m.number == 0:  # the first message of the exchange: send our digest back for comparison
            d = m.digest
            reply.digest = d._replace(sums=repair.sums(self.table, self.members.own(), d.buckets, d.first, len(d.sums)))
        self.rng.shuffle(held)
        reply.rumors = held[: wire.rumors_that_fit(reply)]
        out.sends.append(Send(source, reply))

    def _exchange_records(self, now: float, source: tuple[str, int], m: Message, unknown: list[int], out: Actions) -> None:
        """Send the requested records, request the missing ones, and tell a sender that we consider dead or left, so that it can refute."""
        if m.wants:
            self._give(source, m.wants, out)
        if not self.table.knows(m.sender):
            unknown.append(m.sender)
        elif self.table.states[m.sender] in (DEAD, LEFT):
            accusation = Rumor(m.sender, self.table.incarnations[m.sender], self.table.states[m.sender], self.me.id)
            out.sends.append(Send(source, Message(NEWS, rumors=[accusation], records=[self.members.own_record()])))
        wanted = self.members.wanted
        for i in unknown:
            wanted.add(i)
        if wanted and (ask := wanted.ask(now, _WANTED)):
            out.sends.append(Send(source, Message(NEWS, wants=ask)))

    def _give(self, source: tuple[str, int], wants: list[int], out: Actions) -> None:
        reply = Message(NEWS)
        sent, room = 0, wire.BUDGET - wire.size(reply)
        for i in wants[: 4 * _WANTED]:
            r = self.members.known_record(i)
            if r is None:
                continue
            size = wire.record_size(r)
            if size > room:
                out.sends.append(Send(source, reply))
                reply, sent = Message(NEWS), sent + 1
                room = wire.BUDGET - wire.size(reply)
                if sent == _BURST:
                    return
            room -= size
            reply.records.append(r)
        if reply.records:
            out.sends.append(Send(source, reply))

    def _refute(self, now: float, source: tuple[str, int], out: Actions) -> None:
        self.members.refuting = False
        up = self.table.up()
        to = [self.table.address(i) for i in self.rng.sample(up, min(len(up), 2 * _PASS_ON))]
        for a in dict.fromkeys([*to, source]):  # not a set, whose order would be nondeterministic
            m = Message(NEWS, urgent=True, rumors=[self.members.own()], records=[self.members.own_record()])
            m.loads = [self.loads.own(int(now * 10))]
            out.sends.append(Send(a, m))

    # -- sending ------------------------------------------------------------------------------------------------------------------

    def _at_once(self, now: float, rumors: list[Rumor], loads: list[Sample], out: Actions, *, but: int) -> None:
        if self.timing.urgent:
            self.news.put(rumors, loads)
            if now >= self.news.due():
                self._pass_on(now, out, but)

    def _pass_on(self, now: float, out: Actions, but: int = -1) -> None:
        m = Message(NEWS, urgent=True)
        m.rumors = self.news.rumors(now, wire.rumors_that_fit(m))
        samples = [s for i in self.news.loads(wire.loads_that_fit(m)) if (s := self.table.samples[i]) is not None]
        m.loads = self.loads.as_groups(samples, int(now * 10))
        up = self.table.up()
        for node in self.rng.sample(up, min(len(up), _PASS_ON)):
            if node != but:
                self._send(node, m, out)

    def _fill(self, m: Message, now: float, *, own_record: bool = False) -> None:
        """Add as many rumours and load samples to a message as fit."""
        if own_record:
            m.records.append(self.members.own_record())
        m.rumors += self.members.rumors.take(min(8, wire.rumors_that_fit(m)), self._limit())
        if any(r.id == self.me.id for r in m.rumors) and not own_record and self.members.young():
            m.records.append(self.members.own_record())
        if self.timing.loads:
            m.loads = self.loads.freshest(wire.loads_that_fit(m), int(now * 10))

    def _with_loads(self, now: float, m: Message) -> None:
        if self._probes_carry_loads():
            m.loads = self.loads.freshest(wire.loads_that_fit(m), int(now * 10))

    def _limit(self) -> int:
        return self.timing.transmissions(self.table.size())

    def _to(self, node: int, m: Message, out: Actions) -> None:
        """Send a probe or its reply with piggybacked rumours, first any about the receiver so that it can refute.

        A node that was reported dead gets no rumours, because most would be lost and a reply is all that is needed.
        """
        if not self.table.knows(node):
            return  # a probe for somebody of whom we have no record
        s = self.table.suspects.get(node)
        if s is None or not s.told:
            if s is not None:
                m.rumors.append(Rumor(node, self.table.incarnations[node], SUSPECT, self.me.id))
            m.rumors += self.members.rumors.take(6, self._limit())
        self._send(node, m, out)

    def _send(self, node: int, m: Message, out: Actions) -> None:
        if self.table.knows(node):
            out.sends.append(Send(self.table.address(node), m))
