"""A job's PID ranges outlast the registry, which a reboot empties and a guard does not share."""

import asyncio

from mig import paths
from mig.agent.children.reservations import Reservations
from mig.messages.children import AskPids
from mig.pids import ranges, registry


def test_each_resume_avoids_the_ranges_of_all_earlier_agents(tmp_path, monkeypatch):
    monkeypatch.setattr(registry, "start_steering", lambda: None)  # it would move this machine's cursor
    history, given = [], []
    for boot in range(3):
        monkeypatch.setattr(paths, "PIDS", tmp_path / str(boot))
        reservations = Reservations(print)
        reservations.resume(history)
        answer = asyncio.run(reservations.allocate(1, AskPids(limit=registry.pid_max())))
        given.append(ranges.PidRange(answer.first, answer.last))
        history = reservations.history()
    assert ranges.parse(history) == given
    assert sum(r.size for r in ranges.merge(given)) == sum(r.size for r in given)


def test_a_job_is_told_if_it_gets_its_own_pids_again(tmp_path, monkeypatch):
    monkeypatch.setattr(registry, "start_steering", lambda: None)
    monkeypatch.setattr(paths, "PIDS", tmp_path)
    warnings = []
    reservations = Reservations(warnings.append)
    reservations.resume([[pid, pid] for pid in range(1, 32768, 50)])
    assert asyncio.run(reservations.allocate(1, AskPids(limit=32768))).first
    assert len(warnings) == 1 and "has had before" in warnings[0]
