"""The membership state machine: how records, rumours, signs of life and timeouts make a node alive, suspect, dead or left.

Claims are ordered as in SWIM: a greater incarnation wins, and within one incarnation ``left`` and ``dead`` override ``suspect``, which
overrides ``alive``. Only a node itself increases its incarnation, to refute a claim or because its record changed.

Beyond SWIM, direct evidence counts. A load sample taken after a suspicion began, or any datagram from the node itself, clears the
suspicion locally. A claim of death is not believed if fresher evidence exists, if its sender was partitioned off itself, or before the
suspicion has run its time here or our own probe has failed. A sample taken after the death, or any datagram from the node, revives it.
So a node that was partitioned off sees all others alive as soon as one of them gossips about them, and none of them has to refute.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import operator

from mig.model import NodeInfo
from mig.pool import wire
from mig.pool.actions import Actions, Changed
from mig.pool.incarnations import changed, is_record_of
from mig.pool.message import ALIVE, DEAD, LEFT, NAMES, STALLED, SUSPECT, Rumor, Sample
from mig.pool.rumors import Rumors
from mig.pool.suspicion import EXPECTED, Suspicion, duration
from mig.pool.table import Table
from mig.pool.timing import Timing
from mig.pool.wanted import Wanted

_AFTER_DEATH = 1.0
"""Seconds by which a sample must postdate its node's death to revive it. This exceeds the error in sample ages."""
_RECORD = operator.attrgetter(*(name for name, _ in wire.RECORD if name not in ("incarnation", "state")))


class Members:
    """The membership table of one node, and all the rules that change it."""

    def __init__(self, me: NodeInfo, timing: Timing) -> None:
        self.timing = timing
        self.table = Table()
        self.rumors = Rumors()
        self.id, self.incarnation = me.id, me.incarnation
        self.clash = ""
        self.refuting = False
        """Whether another node has made a false claim about this one, which must be refuted."""
        self.changed_record = False
        self.wanted = Wanted()
        self._reviving: set[int] = set()
        self._returned: dict[int, float] = {}
        """The time at which each node that was considered dead was heard from again."""
        self._left = False
        self._incarnations = 0
        """The number of incarnations that this node has made since it started."""
        self._own: NodeInfo = dataclasses.replace(me)
        self._words: tuple[object, ...] = ()
        self._next_death = math.inf
        self._judged: dict[int, Suspicion] = {}
        """The suspicions that end with this node declaring a death; some may already be resolved."""
        self.told: dict[int, None] = {}
        """The nodes reported dead that this node has yet to probe itself, in order of the reports; some may already be resolved."""
        self._lived: dict[int, float] = {}
        """The time at which each node that had been reported dead was seen alive."""
        self._answering: dict[int, float] = {}
        """The time at which each silent node's kernel last accepted a TCP connection."""
        self.busy: dict[int, float] = {}
        """The nodes whose daemon is silent although their kernel responds, and since when. They are not suspects yet."""
        self.look_at(me)
        self.changed_record = False

    # -- ourselves ----------------------------------------------------------------------------------------------------------------

    def look_at(self, me: NodeInfo) -> None:
        """Update this node's own entry from ``me``. A changed record starts a new incarnation."""
        words = (_RECORD(me), me.state == "left")
        if words == self._words:
            return
        if self._words:
            self._next(changed(self.incarnation))
            self.changed_record = True
        self._words, self._left = words, me.state == "left"
        self._own = dataclasses.replace(me, incarnation=self.incarnation, state="left" if self._left else "alive", steps=True)
        self.rumors.add(self.own())

    def own(self) -> Rumor:
        """Return the rumour that this node spreads about itself."""
        return Rumor(self.id, self.incarnation, LEFT if self._left else ALIVE, self.id)

    def own_record(self) -> NodeInfo:
        """Return this node's own record, which is never modified once it has been sent."""
        return self._own

    def young(self) -> bool:
        """Return whether this node is in its first incarnations since starting, in which its record is worth sending unasked."""
        return self._incarnations < 2

    def known_record(self, node: int) -> NodeInfo | None:
        """Return a node's record if it is the newest known one and the node is neither dead nor left; otherwise None."""
        if node == self.id:
            return self._own
        t = self.table
        if not t.knows(node) or t.states[node] > SUSPECT:
            return None
        r = t.records[node]
        if r is None or not is_record_of(r, t.incarnations[node]):
            return None
        # one of an older version takes no record for the newest whose incarnation is older than the rumour's
        return r if r.incarnation >= t.incarnations[node] else dataclasses.replace(r, incarnation=t.incarnations[node])

    def _refute(self, claimed: int) -> None:
        # a greater one than ours was of an earlier life, with another record
        self._next(changed(claimed) if claimed > self.incarnation else self.incarnation + 1)
        self._own = dataclasses.replace(self._own, incarnation=self.incarnation)
        self.rumors.add(self.own())
        self.refuting = True

    def _next(self, incarnation: int) -> None:
        self.incarnation = incarnation
        self._incarnations += 1

    # -- from others --------------------------------------------------------------------------------------------------------------

    def record(self, now: float, r: NodeInfo, out: Actions) -> None:
        """Merge a received record into the table."""
        if r.id == self.id:
            if (r.addr, r.port) != (self._own.addr, self._own.port) and r.boot != self._own.boot:
                self.clash = r.addr
            elif r.incarnation > self.incarnation:
                self._refute(r.incarnation)  # of an earlier life whose clock was ahead
            return
        t = self.table
        old = t.records[r.id] if t.knows(r.id) else None
        if old is not None and r.incarnation <= old.incarnation:
            return
        if r.state == "left" and old is None:
            return
        news = r.incarnation > (t.incarnations[r.id] if old else -1)
        out.is_readdressed |= old is not None and (old.addr != r.addr or r.id in t.elsewhere)
        t.put(r)
        if is_record_of(r, t.incarnations[r.id]):
            self.wanted.got(r.id)
        rebooted = old is not None and old.boot != r.boot
        before = NAMES[t.states[r.id]] if old else ""
        if r.state == "left":
            if before != "left":
                self._gone(now, r.id, LEFT, out)
        elif old is None or ((news or r.id in self._reviving) and before != "alive") or rebooted:
            self._reviving.discard(r.id)
            if before == "dead" and not rebooted:
                self._returned[r.id] = now
            t.set_state(r.id, ALIVE)
            t.made[r.id] = max(t.made[r.id], int(now * 10)) if old else int(now * 10)
            out.changes.append(Changed(r, NAMES[ALIVE], before, rebooted))
        if news:
            self.rumors.add(Rumor(r.id, r.incarnation, LEFT if r.state == "left" else ALIVE, r.id))

    def rumor(self, now: float, r: Rumor, out: Actions) -> bool:
        """Merge a received rumour into the table, and return whether it was new."""
        if r.id == self.id:
            if not self._left and ((r.state != ALIVE and r.incarnation >= self.incarnation) or r.incarnation > self.incarnation):
                self._refute(r.incarnation)
            return False
        if not self.table.knows(r.id):
            if r.state in (ALIVE, SUSPECT, STALLED):
                self.wanted.add(r.id)
            return False
        if r.incarnation < self.table.incarnations[r.id]:
            return False
        gone = self.table.states[r.id] in (DEAD, LEFT)
        news = False
        if r.incarnation > self.table.incarnations[r.id] and r.state in (ALIVE, SUSPECT, STALLED):
            news = self._reborn(now, r, gone, out)
        if r.state in (SUSPECT, STALLED) and not gone:
            news = self._suspected(now, r, out) or news
        elif r.state == DEAD and not gone:
            news = self._declared_dead(now, r, out)
        elif r.state == LEFT and self.table.states[r.id] != LEFT:
            self.table.incarnations[r.id] = r.incarnation
            self._gone(now, r.id, LEFT, out)
            news = True
        if news:
            self.rumors.add(r)
        return news

    def _reborn(self, now: float, r: Rumor, gone: bool, out: Actions) -> bool:
        t = self.table
        t.incarnations[r.id] = r.incarnation
        record = t.records[r.id]
        known = record is not None and t.states[r.id] != LEFT and is_record_of(record, r.incarnation)
        if not known:
            self.wanted.add(r.id)
        if gone and known:
            t.made[r.id] = max(t.made[r.id], int(now * 10))
            self._back(now, r.id, out)
        elif gone:
            self._reviving.add(r.id)  # as soon as its record says which boot it is
        elif t.states[r.id] == SUSPECT:
            self._set(now, r.id, ALIVE, out)
        return True

    def _suspected(self, now: float, r: Rumor, out: Actions) -> bool:
        t = self.table
        s = t.suspects.get(r.id)
        if s is None:
            if self.timing.evidence and now * 10 - t.made[r.id] < 10 * self.timing.gossip_s and t.samples[r.id] is not None:
                return False
            self._begin(now, r.id, r.by, out)
            s = t.suspects[r.id]
        elif r.by not in s.by and len(s.by) <= EXPECTED and not s.stalled and not s.told:
            s.by += (r.by,)
            shortest, longest = self.timing.suspicion(t.size())
            self._deadline(s, min(s.deadline, s.since + duration(len(s.by) - 1, t.size(), shortest, longest)))
        elif not (r.state == STALLED and not s.stalled):
            return False
        if r.state == STALLED and not s.stalled:
            s.stalled = True
            self._deadline(s, now + self.timing.stalled_s)
        return True

    def _declared_dead(self, now: float, r: Rumor, out: Actions) -> bool:
        t = self.table
        if self.timing.evidence:
            s = t.suspects.get(r.id)
            if s is not None and s.stalled and now < s.deadline:
                return False
            surely = self.timing.suspect_s + self.timing.probe_s  # since it fell silent
            if t.samples[r.id] is not None and now * 10 - t.made[r.id] < 10 * surely:
                return False
            if now - self._lived.get(r.id, -math.inf) < surely:
                return False
            hearsay = s is None or not s.own
            if hearsay and (self._was_cut_off(now, r.by) or self._is_back(now, r.id) or not self._suspicion_has_lasted(now, r, out)):
                return False
        t.incarnations[r.id] = r.incarnation
        self._gone(now, r.id, DEAD, out)
        return True

    def _suspicion_has_lasted(self, now: float, r: Rumor, out: Actions) -> bool:
        """Return whether a reported death follows a suspicion that lasted long enough here for any live node to be heard from.

        If not, queue the node for a probe of our own, and give it the rest of that time in case the probe does not happen. The reporter
        may be on the other side of a partition that we have not noticed yet.
        """
        t = self.table
        shortest, longest = self.timing.suspicion(t.size())
        s, timeout = t.suspects.get(r.id), shortest
        if s is None:
            self._begin(now, r.id, r.by, out)
            s, timeout = t.suspects[r.id], longest
        if not s.told and now < s.since + timeout:
            s.told = True
            self._judged[r.id] = s
            self.told[r.id] = None
            self._deadline(s, s.since + timeout)
        return not s.told

    def _was_cut_off(self, now: float, node: int) -> bool:
        """Return whether we consider ``node`` dead or recently did. It could not hear us either, so it has declared our side dead."""
        return (self.table.knows(node) and self.table.states[node] == DEAD) or self._is_back(now, node)

    def _is_back(self, now: float, node: int) -> bool:
        """Return whether ``node`` came back from the dead so recently that others may still consider it dead."""
        return now - self._returned.get(node, -math.inf) < self.timing.returned_s

    # -- what we see ourselves ----------------------------------------------------------------------------------------------------

    def suspect(self, now: float, node: int, out: Actions) -> None:
        """Suspect a node that answered neither our probe nor the indirect ones."""
        t = self.table
        if self._is_busy(now, node) or not t.knows(node) or t.states[node] > SUSPECT:
            return
        news = self._suspected(now, Rumor(node, t.incarnations[node], SUSPECT, self.id), out)
        if (s := t.suspects.get(node)) is not None:
            if s.told and not s.stalled:
                s.own = True
                self._deadline(s, now)  # as others have found before us
            else:
                self._adopt_suspicion(now, node, s)
        if news:
            stalled = now - self._answering.pop(node, -math.inf) < 2 * self.timing.probe_s and self.knocked(now, node, True)
            state = STALLED if stalled or t.suspects[node].stalled else SUSPECT
            self.rumors.add(Rumor(node, t.incarnations[node], state, self.id))

    def _is_busy(self, now: float, node: int) -> bool:
        """Return whether a node's kernel responds and its daemon has been silent only briefly, so that it is not suspected yet."""
        t = self.table
        if t.knows(node) and t.states[node] == ALIVE and now - self._answering.get(node, -math.inf) < 2 * self.timing.probe_s:
            since = max(self.busy.setdefault(node, now), t.made[node] / 10)  # others may have heard it meanwhile
            if now - since < self.timing.busy_s:
                return True
        self.busy.pop(node, None)
        return False

    def alone(self, now: float, out: Actions) -> None:
        """Suspect all nodes at once after hearing from none: this node is partitioned off, and probing each in turn would be slow."""
        for node in list(self.table.up()):
            if node not in self.table.suspects:
                self._begin(now, node, self.id, out)
            s = self.table.suspects[node]
            self._adopt_suspicion(now, node, s)
            if not s.stalled:  # its kernel answers, so there is no partition; in a pool of two, one stalled daemon looks like that
                self._deadline(s, min(s.deadline, now + self.timing.suspect_s))

    def next_told(self) -> int | None:
        """Return the next node that was reported dead and still needs a probe of our own, or None."""
        while self.told:
            node = next(iter(self.told))
            del self.told[node]
            if (s := self.table.suspects.get(node)) is not None and s.told and not s.own:
                return node
        return None

    def dying(self, now: float, node: int) -> bool:
        """Return whether this node will soon declare ``node`` dead, and should therefore keep probing it."""
        s = self.table.suspects.get(node)
        return s is not None and s.own and now < s.deadline <= now + self.timing.suspicion(self.table.size())[1]

    def knocked(self, now: float, node: int, answered: bool) -> bool:
        """Record whether a node's kernel accepted a TCP connection. Return whether the node has newly become stalled, which must be
        gossiped.
        """
        s = self.table.suspects.get(node)
        if s is None:
            if answered:
                self._answering[node] = now  # faster than those whom we asked to probe it
            return False
        if answered and not s.stalled:
            s.stalled = True
            self._deadline(s, now + self.timing.stalled_s)
            return True
        if answered:
            self._deadline(s, now + self.timing.stalled_s)
        elif s.stalled:
            self._deadline(s, min(s.deadline, now + self.timing.suspect_s))
        return False

    def confirm(self, now: float, node: int, out: Actions) -> None:
        """Spread the rumour that a node is stalled rather than dead."""
        self.rumors.add(Rumor(node, self.table.incarnations[node], STALLED, self.id))

    def alive(self, now: float, node: int, out: Actions) -> None:
        """Clear the suspicion of a node that has answered our probe."""
        self.busy.pop(node, None)
        if self.timing.evidence and self.table.knows(node) and self.table.states[node] == SUSPECT:
            self._mark_alive(now, node, out)

    def signs_of_life(self, now: float, fresh: list[Sample], sender: int, out: Actions) -> None:
        """Clear suspicions and deaths that the ``fresh`` samples, or the datagram from ``sender`` itself, disprove."""
        t = self.table
        if not self.timing.evidence:
            return
        if self.busy:
            self.busy.pop(sender, None)
        if t.suspects:
            for node in [e.id for e in fresh if e.id in t.suspects]:
                if t.made[node] > t.suspects[node].since * 10 + 1:
                    self._mark_alive(now, node, out)
            if sender in t.suspects:
                self._mark_alive(now, sender, out)
        if t.gone:
            for node in [e.id for e in fresh if e.id in t.gone and t.states[e.id] == DEAD]:
                if t.made[node] > (t.gone[node] + _AFTER_DEATH) * 10:
                    self._back(now, node, out)
            if sender in t.gone and t.states[sender] == DEAD and now > t.gone[sender] + _AFTER_DEATH:
                self._back(now, sender, out)

    def shift(self, tenths: int) -> None:
        """Compensate for this node having been suspended for ``tenths`` tenths of a second: no node ages, and our earlier probes are
        void.
        """
        self.table.shift(tenths)
        self.busy.clear()
        for s in self.table.suspects.values():
            s.own = s.told = False
        self._judged = {i: s for i, s in self._judged.items() if self._judges(s)}
        self._next_death = min((s.deadline for s in self._judged.values()), default=self._next_death)

    def due(self) -> float:
        """Return the next time at which a suspicion expires or a departed node is to be forgotten."""
        return self._next_death

    def expired(self, now: float, out: Actions) -> list[int]:
        """Declare dead the suspects whose time is up, forget long-departed nodes, and return the newly dead."""
        if now < self._next_death:
            return []
        t = self.table
        dead = [i for i, s in self._judged.items() if now >= s.deadline and t.suspects.get(i) is s]
        for i in dead:
            self._gone(now, i, DEAD, out)
            self.rumors.add(Rumor(i, t.incarnations[i], DEAD, self.id))
        for i in list(itertools.takewhile(lambda i: now - t.gone[i] >= self.timing.forget_s, t.gone)):
            t.forget(i)
            self._returned.pop(i, None)
            self._lived.pop(i, None)
        self._judged = {i: s for i, s in self._judged.items() if t.suspects.get(i) is s}
        ends = [s.deadline for s in self._judged.values()]
        ends += [since + self.timing.forget_s for since in itertools.islice(t.gone.values(), 1)]
        self._next_death = min(ends, default=math.inf)
        return dead

    # -- inside -------------------------------------------------------------------------------------------------------------------

    def _begin(self, now: float, node: int, by: int, out: Actions) -> None:
        shortest, longest = self.timing.suspicion(self.table.size())
        s = Suspicion(now, 0.0, (by,))
        self._deadline(s, now + duration(0, self.table.size(), shortest, longest))
        self._set(now, node, SUSPECT, out)
        self.table.suspects[node] = s
        if self._judges(s):
            self._judged[node] = s

    def _adopt_suspicion(self, now: float, node: int, s: Suspicion) -> None:
        """Adopt a suspicion known only by rumour after our own probe failed, restarting its timer so that the node can answer us."""
        if not s.own and not self.timing.hearsay:
            s.own, s.since = True, now
            self._judged[node] = s
            shortest, _ = self.timing.suspicion(self.table.size())
            self._deadline(s, max(s.deadline, now + shortest))

    def _judges(self, s: Suspicion) -> bool:
        """Return whether this node declares the death when the suspicion expires. A mere rumour may have a refutation that was lost."""
        return s.own or s.told or self.timing.hearsay

    def _deadline(self, s: Suspicion, when: float) -> None:
        s.deadline = when
        if self._judges(s):
            self._next_death = min(self._next_death, when)

    def _gone(self, now: float, node: int, state: int, out: Actions) -> None:
        self._set(now, node, state, out)
        self.table.gone.pop(node, None)
        self.table.gone[node] = now
        self._reviving.discard(node)
        self._next_death = min(self._next_death, now + self.timing.forget_s)

    def _back(self, now: float, node: int, out: Actions) -> None:
        self._returned[node] = now
        self._reviving.discard(node)
        self._mark_alive(now, node, out)

    def _mark_alive(self, now: float, node: int, out: Actions) -> None:
        """Mark a node alive on direct evidence, and stop spreading rumours against it, which would force a needless refutation."""
        self.rumors.take_back(node)
        if (s := self.table.suspects.get(node)) is not None and s.told:
            self._lived[node] = now
        self._set(now, node, ALIVE, out)

    def _set(self, now: float, node: int, state: int, out: Actions) -> None:
        before, record = NAMES[self.table.states[node]], self.table.records[node]
        assert record is not None
        self.table.set_state(node, state)
        out.changes.append(Changed(record, NAMES[state], before))
