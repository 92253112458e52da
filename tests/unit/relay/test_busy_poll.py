"""When the relay waits awake for the next packet (mig/relay/busy_poll.c): whenever that helps, and never at the cost of other work."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from mig import binaries

QUICK, SLOW, NONE = 80, 1000, 0
"""Microseconds between two packets."""


@pytest.fixture(scope="module")
def awake(tmp_path_factory):
    """For periods of (milliseconds, time between packets, idle CPUs): the share of each one's packets that find the relay awake."""
    program = tmp_path_factory.mktemp("awake") / "questions"
    source = next(f for f in binaries.sources("relay") if f.name == "busy_poll.c")
    wrapped = [f"-Wl,--wrap={name}" for name in ("clock_gettime", "pread", "sched_yield", "epoll_wait")]
    subprocess.run(
        ["gcc", "-I", source.parent, *wrapped, "-o", program, source, Path(__file__).with_name("busy_poll_driver.c")], check=True
    )

    def shares(*periods):
        told = subprocess.run([program, *(str(n) for period in periods for n in period)], check=True, capture_output=True).stdout
        return [float(share) for share in told.split()]

    return shares


def test_a_few_questions_after_a_silence(awake):
    first, second = awake((500, NONE, 1), (20, QUICK, 1), (5000, NONE, 1), (20, QUICK, 1))[1::2]
    assert first > 0.9 and second > 0.9


def test_questions_without_an_end_keep_the_only_idle_cpu(awake):
    assert awake((20_000, QUICK, 1))[0] > 0.9


def test_never_on_a_busy_machine(awake):
    assert not any(awake((500, NONE, 0), (20, QUICK, 0), (5000, NONE, 0), (5000, QUICK, 0)))


def test_never_for_packets_that_come_seldom(awake):
    assert not any(awake((5000, SLOW, 2)))


def test_a_gap_between_bursts_does_not_end_it_but_several_do(awake):
    _, _, _, burst, _, late = awake((500, NONE, 1), (20, QUICK, 1), (2, SLOW, 1), (1, QUICK, 1), (20, SLOW, 1), (1, QUICK, 1))
    assert burst == 1 and late < 0.8


def test_it_follows_the_load(awake):
    _, _, busy, _, idle = awake((1000, QUICK, 1), (2100, QUICK, 0), (5000, QUICK, 0), (200, QUICK, 1), (1000, QUICK, 1))
    assert (busy, idle) == (0, 1)
