"""What omdiscd counts from events and guest states, and which nodes the exporter offers as targets."""

from __future__ import annotations

import copy
import subprocess
import sys
from typing import Any

import pytest
from omdiscd.metrics.counters import Counters
from omtools.metrics import discovery

from mig import wire
from mig.config import Config
from mig.errors import BadInput
from mig.model import GuestState


class Reporter:
    """An agent's or keeper's identity."""


def counted(*events: dict[str, Any]) -> Counters:
    counters = Counters("n1")
    for e in events:
        counters.count_event({"home": "n1", "pid": 7} | e)
    return counters


def test_only_moves_that_arrive_are_in_the_histograms() -> None:
    totals = counted(
        {"kind": "move", "outcome": "arrived", "pause_ms": 100, "total_ms": 400.0, "bytes": 5},
        {"kind": "move", "outcome": "arrived", "pause_ms": 60_000.0, "total_ms": 70_000.0, "bytes": 6},
        {"kind": "memory", "outcome": "arrived", "bytes": 30},
        {"kind": "move", "outcome": "rolled-back", "total_ms": 9.0},
        {"kind": "move", "outcome": "a word of a later version"},
    ).totals
    assert {k: n for k, n in totals["moves"].items() if n} == {"arrived": 2, "rolled-back": 1, "failed": 1}
    assert totals["move_bytes"] == {"move": 11, "post-copy": 30}
    pause = totals["move_pause"]
    assert pause["counts"][pause["bounds"].index(0.1)] == pause["counts"][-1] == 1 and pause["sum"] == pytest.approx(60.1)
    assert sum(totals["move_duration"]["counts"]) == 2


@pytest.mark.parametrize("figure", [None, "1", -1, float("nan"), [], -(1 << 63)])
def test_a_bad_figure_counts_as_nothing(figure: Any) -> None:
    totals = counted({"kind": "move", "outcome": "arrived", "pause_ms": figure, "bytes": figure}, {"kind": "new"}, {}).totals
    assert totals["moves"]["arrived"] == 1 and totals["move_pause"]["sum"] == totals["move_bytes"]["move"] == 0
    assert wire.loads(wire.dumps(dict(totals))) == totals


def test_a_loss_or_takeover_that_two_helpers_report_counts_once() -> None:
    at_home = counted({"kind": "lost", "outcome": "lost"}, {"kind": "lost", "outcome": "lost", "from": "n1"}).totals
    assert (at_home["lost"], at_home["killed"]) == (1, 0)
    on_host = counted({"kind": "lost", "outcome": "lost", "home": "n2"}).totals
    assert (on_host["lost"], on_host["killed"]) == (0, 1)
    assert counted({"kind": "guard", "outcome": "taken over"}).totals["takeovers"] == 1
    assert counted({"kind": "guard", "outcome": "taken over", "to": "n2"}).totals["takeovers"] == 0


@pytest.mark.parametrize("then", [{"kind": "checkpoint", "outcome": "saved"}, {"kind": "end"}, {"kind": "lost", "from": "n2"}])
def test_checkpoints_fail_until_one_is_saved_or_the_job_is_gone(then: dict[str, Any]) -> None:
    failed = {"kind": "checkpoint", "outcome": "failed"}
    assert counted(failed, failed | {"pid": 8}, then).failing_checkpoints == {8}


@pytest.mark.parametrize(
    ("reports", "used"),
    [
        ([100, 100, 130, 131, 131, 133], 3),  # what it used before and during its move is not counted
        ([9, 10, 12, 11, 11, 13], 3),  # a report is out of date
        ([49, 50, 51, 20, 20, 20, 20, 21, 22], 3),  # it is restarted from a checkpoint
    ],
)
def test_cpu_time_is_counted_once(reports: list[float], used: float) -> None:
    counters, agent, keeper, at_home = Counters("n1"), Reporter(), Reporter(), Reporter()
    before = copy.deepcopy(counters.totals)
    for cpu_s in reports:
        counters.count_cpu(agent, GuestState("agent", 7, "n1", "n2", "running", cpu_s=cpu_s))
        counters.count_cpu(keeper, GuestState("keeper", 7, "n3", "n1", "running", cpu_s=2 * cpu_s))
        counters.count_cpu(at_home, GuestState("keeper", 8, "n1", "n1", "running", cpu_s=cpu_s))
    assert counters.totals == before | {"cpu_taken_s": used, "cpu_given_s": 2 * used}


def test_targets_are_all_nodes_that_have_not_left() -> None:
    rows = [("b", "fd00::2", "dead"), ("a", "10.0.0.1", "alive"), ("gone", "10.0.0.3", "left"), ("b", "10.0.0.4", "suspect")]
    nodes: Any = [{"name": name, "addr": addr, "state": state, "self": name == "a"} for name, addr, state in rows]

    def listed(addr: str) -> dict[str, list[str]]:
        return {g["labels"]["instance"]: g["targets"] for g in discovery.targets(nodes, addr, 9)}

    assert listed("::") == listed("0.0.0.0") == {"a": ["10.0.0.1:9"], "b@fd00::2": ["[fd00::2]:9"], "b@10.0.0.4": ["10.0.0.4:9"]}
    assert listed("127.0.0.1")["a"] == ["127.0.0.1:9"]


@pytest.mark.parametrize("value", ["7231", ":7231", "localhost", "127.0.0.1:0", "127.0.0.1:http", "127.0.0.1:7230"])
def test_a_bad_address_for_the_exporter_is_refused(value: str) -> None:
    with pytest.raises(BadInput) as refusal:
        Config.from_map({"metrics_listen": value})
    assert refusal.value.reasons[0].startswith("metrics_listen")


def test_neither_omdiscd_nor_the_other_verbs_load_prometheus_client() -> None:
    code = "import sys, omdiscd.app, omtools.mosctl as m; m.parser(); print([n for n in sys.modules if 'prometheus' in n])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"
