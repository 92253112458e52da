"""The benchmark works: one quick round, with everything in its report that the full one has.  tests/unit has its arithmetic."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from omdev.bench import away_work, pages, saving
from omdev.bench.memory import HEAP, RANDOM
from omdev.bench.network import COMPARED
from omdev.bench.samples import CRIU, LAZY, OURS, RUNC


def test_what_a_page_costs() -> None:
    found = pages.times(8, 1)
    assert all(value > 0 for value in found[0].values())
    assert all(step in pages.report(found) for step in pages.STEPS)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_one_quick_round(tmp_path: Path) -> None:
    out = tmp_path / "bench.json"
    command = [sys.executable, "-m", "omdev.bench", "--quick", "--json", out]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as bench:
        try:
            said, errors = bench.communicate()
        except BaseException:
            bench.send_signal(signal.SIGINT)  # it has labs to remove
            bench.communicate()
            raise
    assert bench.returncode == 0, errors
    result = json.loads(out.read_text())
    kinds = [row["what"] for row in result["rows"]]
    assert kinds == [*OURS, CRIU, *([RUNC] if result["machine"]["runc"] else [])]
    for row in result["rows"]:
        assert row["what"] in said
        assert row["felt"] > 0 and row["total"] > 0
    for sample in result["samples"]:
        assert sample["steps"]
    assert {x["kind"] for x in result["links"]} == {RANDOM, HEAP, LAZY}
    assert all(x["before"] > 0 and x["felt"] > 0 for x in result["links"])
    assert all(result["starts"].values())
    (spread,) = result["spread"]
    assert spread["total"] > 0 and spread["ideal"] > 0 and "ten loops" in said
    (saved,) = result["checkpoints"].values()
    assert saved.keys() == {*saving.COMPARED, *saving.COMPARED.values()} and "checkpoints" in said
    workloads = away_work.kinds(away_work.SIZES["quick"]).keys()
    assert result["away"].keys() == {*workloads, "start and end, beside 3 idle processes"} and "guest ÷ ssh" in said
    assert result["away_delayed"].keys() == {*result["away"], away_work.ROUND_TRIP} and "with a round trip of" in said
    assert result["crowd"].keys() == workloads and "jobs at once" in said
    assert list(result["growth"]) == list(workloads)[4:]
    assert all(value > 0 for row in result["growth"].values() for (value,) in row.values())
    (builds,) = result["farm"].values()
    assert tuple(builds) == away_work.FARMS and all(way in said for way in builds)
    assert len(result["parallel"]["programs"]) == 3 and all(title in said for title in result["parallel"]["programs"])
    assert all(figure > 0 for (figures,) in result["service"].values() for figure in figures) and "HAProxy" in said
    seen = result["connections"]
    assert seen.keys() == {*COMPARED, *COMPARED.values()} and all(value > 0 for (value,) in seen.values()) and "connections" in said
