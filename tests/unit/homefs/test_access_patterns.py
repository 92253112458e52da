"""The prediction of the files that a guest uses next."""

from __future__ import annotations

import random

from mig.homefs.coherence.access_patterns import BACK_OFF, MAX_WINDOW, DirectoryScan, OpenCredit
from mig.homefs.protocol import LOOKUP, OPEN

NAMES = [b"%03d" % i for i in range(500)]


def run(order: list[bytes], *, is_lost: bool = False) -> tuple[int, int]:
    """Return the numbers of lookups that wait for home, and of those that are predicted."""
    scan, ahead, waits, predicted = DirectoryScan(((name, 0) for name in NAMES), b""), set(), 0, 0
    for name in order:
        if name not in ahead or is_lost:
            waits, ahead = waits + 1, set(following := scan.predict(LOOKUP, name) or [])
            for other in following:
                scan.advance(other, [LOOKUP])
            predicted += len(following)
    return waits, predicted


def test_a_scan_reaches_the_full_window():
    waits, predicted = run(NAMES)
    assert waits <= len(NAMES) // (MAX_WINDOW + 1) + 4 and waits + predicted == len(NAMES)


def test_a_random_order_is_hardly_predicted():
    assert run(random.Random(1).sample(NAMES, len(NAMES)))[1] < len(NAMES) // 5


def test_predictions_that_the_host_loses_become_rare():
    assert run(NAMES, is_lost=True)[1] <= 4 * len(NAMES) // BACK_OFF


def test_the_open_of_a_file_whose_entry_was_sent_ahead_does_not_end_the_scan():
    scan = DirectoryScan(((name, 0) for name in NAMES), NAMES[0])
    for name in scan.predict(LOOKUP, NAMES[1]):
        scan.advance(name, [LOOKUP])
    assert scan.predict(OPEN, NAMES[2]) is None and scan.predict(LOOKUP, NAMES[5]) == NAMES[6:13]


def test_only_used_opens_give_their_credit_back():
    credit = OpenCredit(handles={1, 2})
    credit.release(1, was_used=False)
    credit.release(3, was_used=True)
    assert credit.amount == 0
    credit.release(2, was_used=True)
    assert credit.amount > 1 and not credit.handles
