"""The index of cached entries by directory, against a scan of all entries."""

from __future__ import annotations

import random

import pytest

from mig.homefs.coherence.cached_entries import CachedEntries


@pytest.mark.parametrize("seed", range(10))
def test_the_index_follows_every_change(seed: int) -> None:
    rnd, entries = random.Random(seed), CachedEntries(_prune_at=6)
    for now in range(150):
        name, node = (rnd.randrange(8), rnd.choice([b"a", b"b"])), rnd.randrange(12)
        match rnd.choice(["grant"] * 6 + ["withdraw", "restore", "stale", "take"]):
            case "grant":
                entries.grant(name, node, now, 3)
            case "withdraw":
                entries.withdraw(name)
            case "restore":
                entries.restore(name, (now, node))
            case "stale":
                entries.mark_stale(name)
            case "take":
                entries.take(lambda _, number: number % 4 > 0)
        leads, below = entries.leads(), set[int]()
        for _ in leads:
            below |= {child for (parent, _), child in leads.items() if parent == name[0] or parent in below}
        assert entries.below(name[0]) == below
        assert sorted(entries.names_in(name[0])) == sorted(other for other in leads if other[0] == name[0])
