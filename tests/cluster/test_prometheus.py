"""Debian's Prometheus and promtool, with the manual's configuration, the shipped rules and the dashboard's queries."""

from __future__ import annotations

import json
import math
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.lab.helpers import migrate, where
from tests.support.lab.metrics import Prometheus, program, request
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.thorough

ROOT = Path(__file__).parents[2]
MANUAL = (ROOT / "docs" / "metrics.md").read_text()
FAST = "global: {scrape_interval: 2s, evaluation_interval: 1s}\n"
VARIABLES = {"$job": "openmosix", "$instance": ".*", "$__rate_interval": "15m", "$__range": "1h"}


def test_each_rule_fires_when_the_manual_says():
    cases = ROOT / "tests" / "cluster" / "alert_cases.yml"
    done = subprocess.run([program("promtool"), "test", "rules", cases], capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stdout + done.stderr
    rules = re.findall(r"- alert: (\w+)", (ROOT / "tools/omtools/metrics/alerts.yml").read_text())
    assert rules == re.findall(r"(?m)^\| `(OpenMosix\w+)`", MANUAL)
    assert set(rules) == set(re.findall(r'alertname="(\w+)"', cases.read_text()))


def test_a_host_dies_and_the_alerts_fire(own_lab):
    lab = own_lab("--set=metrics_listen=0.0.0.0", "--set=auto=none")
    for node in ("n1", "n2", "n3"):
        until(lambda node=node: request(lab, node, "/metrics")[0] == 200, f"{node} serves metrics")
    (config,) = re.findall(r"(?s)```yaml\n(.*?)```", MANUAL)
    rules = lab.run("n1", ["mosctl", "metrics", "alerts"], check=True).stdout
    prometheus = Prometheus(lab, "n1", FAST + config.replace("/usr/share/openmosix/", ""), {"alerts.yml": rules})
    until(lambda: set(prometheus.query("openmosix_build_info")) == {"n1", "n2", "n3"}, "all nodes are discovered and scraped")
    assert len(prometheus.api("targets")["activeTargets"]) == 3

    doomed = lab.spawn("n1", ["sleep", "1000"])
    migrate(lab, doomed, "n2")
    saved = lab.spawn("n1", ["mosrun", "-N", "n2", "-A", "10", "sleep", "1000"])
    until(lambda: prometheus.query('openmosix_checkpoints_total{outcome="saved"} > 0'), "a checkpoint is counted")
    assert where(lab, saved) == "n2" and "OpenMosixGuestLost" not in prometheus.alerts().values()

    lab.kill("n2")
    until(lambda: prometheus.alerts().get("Node n2 is dead.") == "OpenMosixNodeDead", "the alert names the dead host")
    until(lambda: prometheus.query("up") == {"n1": 1, "n2": 0, "n3": 1}, "the dead host stays a target")
    until(lambda: prometheus.query('ALERTS{alertname="OpenMosixProcessStuck", state="unreachable"}') == {"n1": 1}, "a guest is stuck")
    lab.run("n1", f"set -o pipefail; mosctl metrics | {program('promtool')} check metrics", check=True)

    lab.start("n2")
    until(lambda: prometheus.alerts().get("A process of n1 was lost.") == "OpenMosixGuestLost", "the alert names the lost guest's home")
    until(lambda: "OpenMosixNodeDead" not in prometheus.alerts().values(), "the host's alert has ended")
    until(lambda: prometheus.query('openmosix_restarts_total{outcome="restored"} > 0') == {"n1": 1}, "the other job is restarted")
    until(lambda: prometheus.query("openmosix_guests_lost_total") == {"n1": 1, "n2": 0, "n3": 0}, "only one is counted as lost")

    known = set(prometheus.api("label/__name__/values"))
    assert set(re.findall(r"openmosix_\w+", rules)) <= known
    dashboard = json.loads(lab.run("n1", ["mosctl", "metrics", "dashboard"], check=True).stdout)
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    assert len(queries) > 20 and set(re.findall(r"openmosix_\w+", json.dumps(dashboard))) <= known
    for query in queries:
        expanded = re.sub(r"\$\w+", lambda m: VARIABLES[m[0]], query)
        until(lambda q=expanded: any(map(math.isfinite, prometheus.query(q).values())), f"a number from {expanded}")
