"""What a guest loses to I/O with home is judged over time."""

import pytest

from mig.economy.drag import SAMPLES, DragMeter

COMPUTING, WRITING = (0.0, 1.0), (0.4, 0.2)


def drag_after(*samples):
    meter = DragMeter()
    for sample in samples:
        meter.add(*sample)
    return meter.drag


def test_steady_io_shows_in_the_first_sample():
    assert drag_after() == 0
    assert drag_after(WRITING) == drag_after(*[WRITING] * 30) == pytest.approx(0.8)


def test_a_burst_counts_with_its_share_of_the_time():
    assert drag_after(*[COMPUTING] * 100, WRITING) == pytest.approx(0.08)
    assert drag_after(*[COMPUTING] * 100, *[WRITING] * SAMPLES) == pytest.approx(0.8)


def test_a_phase_that_is_over_does_not_count():
    assert drag_after(*[WRITING] * 5, COMPUTING) == 0


def test_the_helpers_of_a_sleeping_guest_may_wake_up():
    assert drag_after((0.01, 0.0), (0.0, 0.0), (0.0, 0.0), (0.02, 0.0)) == 0
