"""Forecasts of I/O cost and lifetime, and their effect on a verdict."""

from __future__ import annotations

import pytest

from mig.economy import forecast, words
from mig.economy.forecast import Usage
from mig.economy.judge import Candidate, Knobs, judge
from mig.economy.price import NodeView

MIB = 1 << 20
CROWDED, IDLE = NodeView(1, "n1", 1.0, 1.0, 20, 0, 0), NodeView(2, "n2", 1.0, 1.0, 0, 0, 0)


def pays(**more):
    return judge(CROWDED, IDLE, Candidate(100, "job", **{"cpu_s": 5.0, "rss": MIB, "home": "n1", **more}), Knobs(), 2).pays


@pytest.mark.parametrize(
    ("usage", "moves"),
    [
        pytest.param(Usage(1.0, 0.4, 0, 0, 150_000, 2 * MIB), False, id="a log"),
        pytest.param(Usage(1.0, 0.9, 4000, 500 * MIB, 4000, 500 * MIB), False, id="a copy"),
        pytest.param(Usage(1.0, 0.01, 250, 2 * MIB, 60, MIB // 2), True, id="a compressor"),
        pytest.param(Usage(1.0, 0.6), True, id="page faults"),
    ],
)
def test_a_process_stays_if_serving_its_io_would_cost_home_more_than_running_it(usage, moves):
    assert pays(drag=forecast.drag(usage)) is moves


def test_devices_of_the_host_cost_nothing():
    usage = Usage(1.0, 0.9, 100_000, 1000 * MIB, 100_000, 1000 * MIB)
    assert forecast.drag(usage, local_reads=True) and forecast.drag(usage, local_writes=True)
    assert not forecast.drag(usage, local_reads=True, local_writes=True)


@pytest.mark.parametrize(("cpu_s", "tasks", "moves"), [(1.0, 1000, False), (3.0, 3, True), (0.1, 1, True)])
def test_a_pools_worker_stays_if_its_tasks_are_short(cpu_s, tasks, moves):
    usage = Usage(cpu_s, 0.0, 2 * tasks, 0, tasks, 0)
    assert pays(drag=forecast.drag(usage, is_worker=True)) is moves
    assert not forecast.drag(usage)


def test_no_counter_grows_by_less_than_nothing():
    assert Usage(2.0, 1.0, 5).since(Usage(1.0, 1.5, 9)) == Usage(1.0)


def test_the_rest_is_that_of_the_longer_lived_namesakes():
    assert forecast.remaining(1.0, [0.5, 1.2, 1.4]) == pytest.approx(0.3)
    assert forecast.remaining(1.0, [1.2, 1.4]) is None
    assert forecast.remaining(2.0, [0.5, 1.2, 1.4]) is None


def test_a_process_that_is_about_to_exit_stays():
    assert pays(cpu_s=0.8) and pays(cpu_s=0.8, remaining_s=9.0)
    assert not pays(cpu_s=0.8, remaining_s=0.02)
    assert "0.2 s more expected" in words.expectation(Candidate(100, "cc1", 0.8, MIB, remaining_s=0.2))
