"""``mosctl metrics`` and the exporter, in a lab."""

from __future__ import annotations

import contextlib
import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from omtools.metrics import exporter, exposition

from mig.config import METRICS_PORT
from tests.support.lab.helpers import migrate
from tests.support.lab.metrics import connect, request, samples
from tests.support.waiting import PATIENCE, until

MANUAL = Path(__file__).parents[2] / "docs" / "metrics.md"
SHORT_CHILDREN = "while :; do awk 'BEGIN { for (i = 0; i < 300000; i++); }'; done"
"""A job that spends its CPU time in children that are gone before anybody samples them."""


def measured(lab: Any, node: str) -> dict[str, float]:
    return samples(exposition.render(lab.ask(node, "metrics")["metrics"]).decode())


def exporters(lab: Any) -> list[int]:
    return [int(p) for p in lab.run("n1", ["pgrep", "-x", "mig-exporter"]).stdout.split() if lab.alive("n1", int(p))]


def configure(lab: Any, value: str) -> None:
    file = lab.path("n1", "/etc/mig/omdiscd.toml")
    rest = re.sub(r"(?m)^metrics_listen.*\n", "", file.read_text())
    file.write_text(f'metrics_listen = "{value}"\n{rest}' if value else rest)
    if lab.daemon_pid("n1"):
        lab.ask("n1", "reload")


@pytest.fixture
def pool(lab: Any) -> Iterator[Any]:
    yield lab
    configure(lab, "")
    until(lambda: not exporters(lab), "the exporter has exited")


def serves(lab: Any) -> bool:
    return request(lab, "n1", "/metrics")[0] == 200


def test_home_counts_what_migrate_reports(lab):
    before = {n: measured(lab, n) for n in ("n1", "n2")}
    pid = lab.spawn("n1", ["sleep", "600"])
    results = [migrate(lab, pid, "n2"), migrate(lab, pid, "n3")]
    text = lab.run("n1", ["mosctl", "metrics"], 1001, check=True).stdout
    grown = {name: value - before["n1"].get(name, 0) for name, value in samples(text).items()}
    assert grown["moves_total arrived"] == grown["move_pause_seconds_count"] == grown["move_duration_seconds_bucket +Inf"] == 2
    assert grown["move_pause_seconds_sum"] == pytest.approx(sum(r["pause_ms"] for r in results) / 1000)
    assert grown["move_sent_bytes_total move"] == sum(r["bytes"] for r in results)
    assert measured(lab, "n2")["moves_total arrived"] == before["n2"]["moves_total arrived"]
    until(lambda: measured(lab, "n1")["processes away running"] and measured(lab, "n3")["processes guest running"], "both ends list it")

    assert set(re.findall(r'(\w+)="', text)) == {"version", "state", "place", "outcome", "phase", "le"} and "sleep" not in text
    documented = re.findall(r"(?m)^\| `([a-z_]+)` \|", MANUAL.read_text())
    assert sorted(documented) == sorted(re.findall(r"(?m)^# TYPE openmosix_(\w+)", text))


@pytest.mark.thorough
def test_cpu_time_of_exited_children_is_given_and_taken(lab):
    before = {n: measured(lab, n) for n in ("n1", "n2")}

    def grown(node: str, name: str) -> float:
        return measured(lab, node)[f"cpu_{name}_seconds_total"] - before[node][f"cpu_{name}_seconds_total"]

    pid = lab.spawn("n1", ["mosrun", "-N", "n2", "sh", "-c", SHORT_CHILDREN])
    until(lambda: min(grown("n1", "taken"), grown("n2", "given")) > 0.25, "CPU time is counted at both ends")
    (row,) = (g for g in lab.guests("n1") if g["pid"] == pid)
    assert row["cpu_s"] > 0.15
    assert grown("n1", "given") == grown("n2", "taken") == 0


def test_the_exporter_is_off_until_configured_and_has_no_privileges(pool):
    assert not exporters(pool) and request(pool, "n1", "/metrics")[0] == 0
    configure(pool, "0.0.0.0")
    until(lambda: serves(pool), "the exporter answers")
    (pid,) = exporters(pool)
    status = dict(line.split(":", 1) for line in pool.path("n1", f"/proc/{pid}/status").read_text().splitlines())
    assert status["Uid"].split() == status["Gid"].split() == ["65534"] * 4
    assert (status["Groups"].strip(), int(status["CapPrm"], 16), int(status["NoNewPrivs"])) == ("", 0, 1)

    assert samples(request(pool, "n1", "/metrics")[1])["node_cpus"] > 0
    expected = [{"targets": [f"{n.addr}:{METRICS_PORT}"], "labels": {"instance": n.name}} for n in pool.lab.nodes]
    assert json.loads(request(pool, "n1", "/targets")[1]) == expected
    assert request(pool, "n1", "/guests")[0] == 404 and request(pool, "n1", "/metrics", method="POST")[0] == 501

    with contextlib.ExitStack() as stack:
        for _ in range(2 * exporter.MAX_CONNECTIONS):
            stack.enter_context(connect(pool, "n1", METRICS_PORT))
        assert serves(pool)
        until(lambda: len(list(pool.path("n1", f"/proc/{pid}/task").iterdir())) <= exporter.MAX_CONNECTIONS + 2)


@pytest.mark.thorough
def test_the_exporter_recovers_from_a_taken_port_its_death_and_that_of_omdiscd(pool):
    def check() -> dict[str, Any]:
        return next(c for c in pool.ask("n1", "doctor", wait=PATIENCE)["checks"] if c["name"] == "metrics")

    listen = f"import socket, time; s = socket.create_server(('', {METRICS_PORT})); print('ready', flush=True); time.sleep(600)"
    other = pool.spawn("n1", ["python3", "-c", listen])
    until(lambda: "ready" in pool.output("n1", other))
    configure(pool, "127.0.0.1")
    assert not check()["ok"] and re.search(rf"does not listen on 127.0.0.1 port {METRICS_PORT}: .*\b{other}\b", check()["text"])
    pool.signal("n1", other, signal.SIGKILL)
    until(lambda: not pool.alive("n1", other) and serves(pool), "the exporter has the port")
    assert check()["ok"]

    (first,) = exporters(pool)
    pool.signal("n1", first, signal.SIGKILL)
    until(lambda: not pool.alive("n1", first) and serves(pool), "another exporter answers")

    daemon = pool.daemon_pid("n1")
    pool.signal("n1", daemon, signal.SIGSTOP)
    until(lambda: request(pool, "n1", "/metrics")[0] == 503, "no old figures are served")
    pool.signal("n1", daemon, signal.SIGKILL)
    until(lambda: not exporters(pool), "the exporter exits with omdiscd")
    pool.restart_daemon("n1")
    until(lambda: serves(pool), "the new omdiscd's exporter answers")
