"""Lists the pool's nodes as scrape targets, in the format of Prometheus's HTTP service discovery."""

from __future__ import annotations

import ipaddress
from collections import Counter
from typing import Any

from mig.messages.metrics import Member


def instance_names(nodes: list[Member]) -> list[str]:
    """Return the ``instance`` label of each node: its name, and its address too if another node has the same name."""
    uses = Counter(n["name"] for n in nodes)
    return [n["name"] if uses[n["name"]] == 1 else f"{n['name']}@{n['addr']}" for n in nodes]


def targets(nodes: list[Member], addr: str, port: int) -> list[dict[str, Any]]:
    """Return a target group for each node that has not left the pool. ``addr`` and ``port`` are where this node's exporter listens.

    Gossip does not carry the exporters' ports, so all are assumed to use this one. Dead nodes stay, so that their ``up`` is 0.
    """
    groups = []
    for name, n in sorted(zip(instance_names(nodes), nodes, strict=True), key=lambda pair: pair[0]):
        if n["state"] != "left":
            host = addr if n["self"] and not ipaddress.ip_address(addr).is_unspecified else n["addr"]
            groups.append({"targets": [f"[{host}]:{port}" if ":" in host else f"{host}:{port}"], "labels": {"instance": name}})
    return groups
