"""The load by which new jobs are placed follows the exit of a job at once, not at the next sample."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from omdiscd.balance.starts import Starts
from omdiscd.load.sampler import Sampler

from mig.config import Config
from mig.economy.judge import Knobs
from mig.economy.policies import make
from mig.model import NodeInfo
from tests.support.waiting import until


@pytest.fixture
def sampler() -> Sampler:
    return Sampler(Config(), NodeInfo(1, "n1", "127.0.0.1"))


@pytest.fixture
def busy() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as process:
        yield process
        process.kill()


def sampled_threads(sampler: Sampler, pid: int) -> float:
    def shows_it() -> bool:
        sampler.sample()
        return sampler.table.runnable_of(pid) > 0.5

    until(shows_it, what="a sample shows the busy process")
    return sampler.table.runnable_of(pid)


@pytest.mark.parametrize("is_guest", [True, False])
def test_a_host_stops_counting_only_a_guest(sampler: Sampler, busy: subprocess.Popen[bytes], is_guest: bool) -> None:
    sampler.guests = lambda: {busy.pid} if is_guest else set()
    threads, before = sampled_threads(sampler, busy.pid), sampler.live().load
    busy.kill()
    busy.wait()
    assert before - sampler.live().load == pytest.approx(threads if is_guest else 0)


@pytest.mark.parametrize("is_sampled", [True, False])
def test_home_stops_counting_a_job_that_it_has_kept(sampler: Sampler, busy: subprocess.Popen[bytes], is_sampled: bool) -> None:
    sampler.config = Config(sample_s=60.0)
    alone = SimpleNamespace(open=list, views=list, nodes=list, me=lambda: sampler.info, knobs=Knobs())
    starts = Starts(SimpleNamespace(targets=alone, sampler=sampler, policy=make("economy")))
    assert asyncio.run(starts.choose(busy.pid, [])) is None
    threads = sampled_threads(sampler, busy.pid) if is_sampled else 0
    before = starts.here().k
    busy.kill()
    busy.wait()
    assert before - starts.here().k == pytest.approx(max(1, threads))
