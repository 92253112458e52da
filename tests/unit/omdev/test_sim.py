"""The simulator of jobs on the product's decisions: that it is one, and the direction of its results on a seed (`make economy`: all)."""

from __future__ import annotations

import itertools
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from omdev.sim import report, rows
from omdev.sim.bounds import bound
from omdev.sim.machine import Machine
from omdev.sim.workload import MB, WORKLOADS, Job, Proc, jobs, sessions
from omdev.sim.world import Rules, World

SHORT = replace(WORKLOADS["A"], horizon=400.0)
"""Only the first minutes of A, two thirds of its jobs."""


def mean(workload: str, rules: Rules | str, seed: int) -> float:
    w = SHORT if workload == "short" else WORKLOADS[workload]
    r = bound(w, seed, rules) if isinstance(rules, str) else World(w, rules, seed).run()
    assert all(j.end > j.t and j.slowdown > 0.99 for j in r.jobs), "no job ends before it can"
    return rows.figures(r).mean


def test_a_seed_is_the_same_jobs_for_every_policy_and_a_run_the_same_every_time() -> None:
    a, b = jobs(WORKLOADS["A"], 5), jobs(WORKLOADS["A"], 5)
    assert [(j.t, [(p.size, p.mem, p.home) for p in j.procs]) for j in a] == [(j.t, [(p.size, p.mem, p.home) for p in j.procs]) for j in b]
    assert jobs(WORKLOADS["A"], 6)[0].t != a[0].t
    few = replace(WORKLOADS["B50"], burst=40)
    one, two = (World(few, Rules("economy"), 0).run() for _ in range(2))
    assert [j.end for j in one.jobs] == [j.end for j in two.jobs] and one.moves == two.moves > 0


def test_a_machine_shares_its_cpus_and_slows_down_when_memory_is_overcommitted() -> None:
    def proc(age: float, mem: int = MB) -> Proc:
        return Proc(1, Job(0, 0.0), 10.0, mem, 0, rest=10.0, age=age)

    m = Machine(0, cpus=2, speed=1.5, mem=100 * MB, procs=[proc(0.0) for _ in range(4)])
    assert m.rerate() == pytest.approx(10 / 0.75)
    m.used = 110 * MB
    assert m.rerate() == pytest.approx(20 / 0.75)
    young, old = proc(0.0), proc(40.0)
    m = Machine(0, cpus=1, speed=1.0, mem=100 * MB, by_age=True, procs=[old, young])
    m.reshare()
    m.rerate()
    assert young.rate == pytest.approx(10 * old.rate) and young.rate + old.rate == pytest.approx(1.0)


def test_owners_come_and_go_alternately() -> None:
    times = sessions(WORKLOADS["D"], 0)
    for node in {n for _, n, _ in times}:
        logins = [on for _, n, on in times if n == node]
        assert all(a != b for a, b in itertools.pairwise(logins))


@pytest.mark.thorough
def test_the_direction_on_one_seed() -> None:
    m = {n: mean("short", rows.ROWS[n], 1) for n in rows.ROWS if "E-" not in n and n != report.HOME_AGE}
    assert m["bound: SRPT, clairvoyant"] < m[report.PLACED_AGE] < 0.7 * m[report.PLACED]
    assert m["bound: fluid"] <= m[report.PLACED] < 1.15 * m["bound: fluid"]
    assert m[report.PLACED] < m[report.HOME] < m["MOSIX"] < m["none"]
    assert m[report.PLACED_AGE] < 0.4 * m["round robin"]


@pytest.mark.thorough
def test_a_burst_spreads() -> None:
    w = WORKLOADS["B50"]
    for row in (report.HOME, report.PLACED):
        rules = rows.ROWS[row]
        assert isinstance(rules, Rules)
        assert rows.figures(World(w, rules, 0).run()).makespan < 1.10 * rows.ideal("B50", 0)


@pytest.mark.thorough
def test_decay_takes_moves_away_and_bursts_add_some() -> None:
    few = replace(WORKLOADS["A"], horizon=120.0)
    calm, slow, nervous = (World(few, Rules("economy", decay=d, bursts=b), 1).run().moves for d, b in ((0.0, 0.0), (2.0, 0.0), (0.0, 0.2)))
    assert slow < calm < nervous


@pytest.mark.long
def test_goals_on_four_seeds() -> None:
    """Owners get their machines back and nothing is lost; unlike the published seeds' bars, these leave room for chance."""
    for seed in range(200, 204):
        r = World(WORKLOADS["D"], Rules("economy", placed=True), seed).run()
        f = rows.figures(r)
        assert f.lost == 0 and f.mean < 1.5 and f.vacated[int(0.95 * len(f.vacated))] < 8
        assert mean("H", rows.ROWS[report.PLACED], seed) < 1.3 * mean("H", "fluid", seed)
        assert mean("A", rows.ROWS[report.HOME], seed) < mean("A", rows.ROWS["MOSIX"], seed)


def test_new_tables_replace_the_old_ones_of_the_page_and_nothing_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = Path(__file__).parents[3] / "docs" / "internals" / "economy-figures.md"
    shutil.copy(page, tmp_path)
    monkeypatch.setattr(report.Table, "text", lambda _: "new tables\n")
    monkeypatch.setattr(report, "plot", lambda _: "<svg/>")
    report.write(tmp_path, report.Table({}))
    before, rest = page.read_text().split(report.BEGIN)
    after = rest.split(report.END)[1]
    assert (tmp_path / page.name).read_text() == f"{before}{report.BEGIN}\n\nnew tables\n\n{report.END}{after}"
