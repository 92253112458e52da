"""Listings bring entries only to a guest that uses them."""

import random

import pytest

from mig.homefs.coherence.entry_credit import MAX_CREDIT, EntryCredit

FILES = 20_000


def walk(credit, per_directory, used):
    """Return the numbers of entries sent and of lookups, for a guest that uses this share of the files."""
    chance, sent, lookups = random.Random(1), 0, 0
    for directory in range(FILES // per_directory):
        withheld = [name for n in range(per_directory) if not credit.spend(directory, name := b"%d" % n)]
        sent += per_directory - len(withheld)
        for name in withheld:
            if chance.random() < used:
                credit.earn(directory, name)
                lookups += 1
    return sent, lookups


@pytest.mark.parametrize("per_directory", [1, 10, 200])
def test_credit_follows_what_the_guest_does(per_directory):
    credit = EntryCredit()
    for _ in range(2):
        assert walk(credit, per_directory, 0)[0] <= MAX_CREDIT
        assert walk(credit, per_directory, 0.02)[0] < FILES / 8
        assert walk(credit, per_directory, 1)[1] < FILES / 30
