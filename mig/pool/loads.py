"""Choose which load samples to gossip: the freshest, because the receiver is least likely to have them.

Samples are kept in buckets by the tenth of a second in which they were taken, and are sent in groups of equal age. So neither adding one
nor choosing a hundred out of ten thousand sorts anything or allocates an object.
"""

from __future__ import annotations

from itertools import islice

from mig.pool.message import Group, Load, Sample
from mig.pool.table import Table

OLDEST = 255
"""The maximum age of a forwarded sample, in tenths of a second. A node with only older samples appears silent anyway."""
_WRAPS = 18_000
"""Tenths of a second after which a silent node's sample numbers may have wrapped, so that its next sample is accepted regardless."""


class Loads:
    """The load samples that one node knows, including its own.

    Its own samples are numbered by the tenths of a second since ``epoch``, so that the numbers keep growing across restarts. They are
    16-bit serial numbers (RFC 1982).
    """

    def __init__(self, table: Table, me: int, epoch: int) -> None:
        self.table, self.me, self._epoch = table, me, epoch
        self.mine = Sample(me, 0, Load())
        self._made: int | None = None
        self._buckets: dict[int, list[Sample]] = {}

    def publish(self, load: Load, tenths: int) -> None:
        """Record a new sample of this node's own load."""
        number = self._epoch + tenths & 0xFFFF
        if self._made is not None and not 0 < (number - self.mine.number) & 0xFFFF < 0x8000:
            number = self.mine.number + 1 & 0xFFFF  # two in one tenth
        self.mine, self._made = Sample(self.me, number, load), tenths
        for old in [t for t in self._buckets if t < tenths - OLDEST]:
            del self._buckets[old]

    def own(self, tenths: int) -> Group:
        """Return this node's own sample, as a group with its age."""
        return min(max(tenths - (self._made or 0), 0), OLDEST), [self.mine]

    def take(self, groups: list[Group], tenths: int) -> tuple[list[Sample], list[int]]:
        """Merge received samples. Return those that were new, and the IDs of nodes without a record."""
        samples, made, records = self.table.samples, self.table.made, self.table.records
        known = len(samples)
        news: list[Sample] = []
        unknown: list[int] = []
        for age, items in groups:
            when = tenths - age
            fresh: list[Sample] = []
            for s in items:
                i = s[0]
                if i < known:
                    old = samples[i]
                    if old is s:  # handed on without being packed, as in the simulator
                        continue
                    if old is not None:
                        # an older version may begin with an empty sample that has the number 0
                        if not 0 < (s[1] - old[1]) & 0xFFFF < 0x8000 and when - made[i] < _WRAPS and (old[1] or not s[1]):
                            continue
                    elif records[i] is None:
                        if i != self.me:
                            unknown.append(i)
                        continue
                    samples[i] = s
                    made[i] = when
                    fresh.append(s)
                elif i != self.me:
                    unknown.append(i)
            if fresh:
                news += fresh
                if when in self._buckets:
                    self._buckets[when] += fresh
                else:
                    self._buckets[when] = fresh
        return news, unknown

    def freshest(self, room: int, tenths: int) -> list[Group]:
        """Return at most ``room`` samples grouped by age, youngest first, starting with this node's own."""
        if room <= 0:
            return []
        out = [self.own(tenths)]
        room -= 1
        if not room:
            return out
        samples, states = self.table.samples, self.table.states
        for when in range(tenths + 1, tenths - OLDEST, -1):
            bucket = self._buckets.get(when)
            if bucket is None:
                continue
            current = [s for s in bucket[:room] if samples[s[0]] is s and states[s[0]] <= 1]
            if len(bucket) > room:
                current += islice((s for s in bucket[room:] if samples[s[0]] is s and states[s[0]] <= 1), room - len(current))
            elif not current:
                del self._buckets[when]
            elif len(current) < len(bucket):
                self._buckets[when] = current[:]  # what has been replaced is not looked at again
            if current:
                out.append((max(tenths - when, 0), current))
                room -= len(current)
                if room <= 0:
                    break
        return out

    def as_groups(self, news: list[Sample], tenths: int) -> list[Group]:
        """Pair each sample with its age, for forwarding."""
        made = self.table.made
        return [(min(max(tenths - made[s.id], 0), OLDEST), [s]) for s in news]
