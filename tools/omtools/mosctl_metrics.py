"""``mosctl metrics``: prints this node's metrics, the alert rules or the Grafana dashboard."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from mig.errors import BadInput
from omtools import output

if TYPE_CHECKING:
    import argparse

FILES = {"alerts": "alerts.yml", "dashboard": "dashboard.json"}
"""Files of the package ``omtools.metrics``."""


def add_verbs(verb: Callable[..., None]) -> None:
    """Register ``metrics`` through mosctl's ``verb`` function."""
    verb(
        "metrics", _metrics, "print this node's metrics in Prometheus's format",
        ("file", {"metavar": "alerts|dashboard", "nargs": "?", "choices": tuple(FILES),
                  "help": "print the alert rules for Prometheus or the dashboard for Grafana instead"}),
    )  # fmt: skip


def _metrics(a: argparse.Namespace) -> int:
    from omtools.client import Client

    if a.file:
        if a.json and a.file == "alerts":
            raise BadInput("the alert rules are YAML; leave out --json")
        sys.stdout.write((Path(__file__).parent / "metrics" / FILES[a.file]).read_text())
        return 0
    with Client() as client:
        metrics = client.call("metrics")["metrics"]
    if a.json:
        output.print_json(metrics)
    else:
        from omtools.metrics.exposition import render

        sys.stdout.reconfigure(encoding="utf-8")  # type: ignore[union-attr]  # the format's encoding, whatever the locale
        sys.stdout.write(render(metrics).decode())
    return 0
