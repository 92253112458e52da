"""Reading a lab's metrics: from its exporters, and from a Prometheus that runs in one of its nodes."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import shutil
import socket
import sys
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from mig.config import METRICS_PORT
from mig.kernel import libc
from tests.support.waiting import PATIENCE, until

PROMETHEUS_PORT = 9090


def program(name: str) -> str:
    """The path of ``prometheus`` or ``promtool``, which `make test PART=thorough` unpacks unless they are installed."""
    found = shutil.which(name, path=f"{sys.prefix}/prometheus/usr/bin:/usr/local/bin:/usr/bin")
    assert found, f"{name} is missing: run make test PART=thorough"
    return found


def connect(lab: Any, node: str, port: int) -> socket.socket:
    """A connection to ``port`` on the loopback of ``node``."""

    def inside() -> socket.socket:
        fd = os.open(lab.path(node, "/proc/1/ns/net"), os.O_RDONLY)
        try:
            libc.setns(fd, libc.CLONE_NEWNET)
        finally:
            os.close(fd)
        return socket.create_connection(("127.0.0.1", port), PATIENCE)

    with ThreadPoolExecutor(1) as thread:  # only that thread enters the node's network
        return thread.submit(inside).result()


def request(lab: Any, node: str, path: str, port: int = METRICS_PORT, method: str = "GET") -> tuple[int, str]:
    """The status and body of an HTTP request inside ``node``; status 0 if nobody answers."""
    with contextlib.suppress(ConnectionError), contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.sock = connect(lab, node, port)
        connection.request(method, path)
        with connection.getresponse() as response:
            return response.status, response.read().decode()
    return 0, ""


def samples(text: str) -> dict[str, float]:
    """The samples of an exposition, each under its name without the prefix and its label values: ``moves_total arrived``."""
    found = (s for family in text_string_to_metric_families(text) for s in family.samples)
    return {" ".join([s.name.removeprefix("openmosix_"), *s.labels.values()]): s.value for s in found}


class Prometheus:
    """A Prometheus server in ``node``, with the configuration ``config``. It ends with the lab."""

    def __init__(self, lab: Any, node: str, config: str, files: dict[str, str]) -> None:
        self._lab, self._node = lab, node
        directory = Path("/tmp/prometheus")
        lab.path(node, str(directory)).mkdir()
        for name, text in (files | {"prometheus.yml": config}).items():
            lab.path(node, str(directory / name)).write_text(text)
        lab.run(node, [program("promtool"), "check", "config", "prometheus.yml"], cwd=str(directory), check=True)
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}"]
        pid = lab.spawn(node, [program("prometheus"), *options], 0, cwd=str(directory))
        until(lambda: request(lab, node, "/-/ready", PROMETHEUS_PORT)[0] == 200 or not lab.alive(node, pid), "Prometheus is ready")
        assert lab.alive(node, pid), lab.output(node, pid)

    def api(self, path: str, **parameters: str) -> Any:
        status, body = request(self._lab, self._node, f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}", PROMETHEUS_PORT)
        assert status == 200, (parameters, body)
        return json.loads(body)["data"]

    def query(self, expression: str, by: str = "instance") -> dict[str, float]:
        """The present values of ``expression``, by the value of one label."""
        return {r["metric"].get(by, ""): float(r["value"][1]) for r in self.api("query", query=expression)["result"]}

    def alerts(self) -> dict[str, str]:
        """The names of the alerts that fire, by their summaries."""
        return {a["annotations"]["summary"]: a["labels"]["alertname"] for a in self.api("alerts")["alerts"] if a["state"] == "firing"}
