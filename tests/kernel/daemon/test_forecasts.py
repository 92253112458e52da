"""The balancer's forecasts for real processes."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time

import pytest
from omdiscd.balance.forecasts import Forecasts
from omdiscd.load.procscan import ProcessTable

from mig.kernel import procfs
from tests.support.waiting import until


@contextlib.contextmanager
def busy(table, argv, **options):
    """A process that has used some CPU time, as the table shows it."""

    def shown():
        table.look(time.monotonic())
        p = table.processes[process.pid]
        return p.runnable > 0.5 and procfs.cpu_s(p.pid) > 0.2 and p

    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, **options) as process:
        try:
            yield until(shown, "it is busy")
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("script", "dragged"),
    [
        ("exec 3> log; while :; do echo line >&3; done", True),
        ("while :; do :; done", False),
        ("exec dd if=/dev/zero of=/dev/null", False),
    ],
)
def test_only_io_that_would_go_home_is_forecast(script, dragged, tmp_path):
    table = ProcessTable()
    with busy(table, ["sh", "-c", script], cwd=tmp_path) as p:
        drag = Forecasts(table).drag(p)
    assert drag > 2 / 3 if dragged else drag == 0


def test_short_tasks_are_forecast_to_cost_a_pools_worker_most_of_its_time():
    script = """
import multiprocessing, time
queue = multiprocessing.get_context("fork").SimpleQueue()
while True:
    queue.put(end := time.process_time() + 0.005)
    while time.process_time() < end:
        sum(range(10_000))
    queue.get()
"""
    table = ProcessTable()
    with busy(table, [sys.executable, "-c", script]) as p:
        forecasts = Forecasts(table)
        until(lambda: forecasts.drag(p) > 0.8, "the forecast covers its tasks")
        assert forecasts.is_worker(p)


@pytest.mark.thorough
def test_exited_processes_predict_the_lifetime_of_their_namesakes(tmp_path):
    (program := tmp_path / tmp_path.parent.name[-15:]).symlink_to("/bin/sh")  # a name that no other process has
    table = ProcessTable()
    forecasts, lifetimes = Forecasts(table), []
    for _ in range(3):
        with busy(table, [program, "-c", "while :; do :; done"]) as p:
            forecasts.update()
            lifetimes.append(p.cpu_s)
    table.look(time.monotonic())
    forecasts.update()
    p.cpu_s = 0.0
    assert forecasts.remaining(p) == pytest.approx(sum(lifetimes) / 3)
