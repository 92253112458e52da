"""Rows of nodes and guests as mosmon receives them."""

from __future__ import annotations

from typing import Any


def node(name: str, **k: Any) -> dict[str, Any]:
    return {
        "id": 1, "name": name, "addr": "10.0.0.1", "state": "alive", "speed": 1.0, "cpus": 1.0, "load": 0.5, "mem_total": 4 << 30,
        "mem_free": 1 << 30, "guests": 0, "accepting": True, "why_not": "", "age_s": 0.4,
    } | k  # fmt: skip


def guest(pid: int, **k: Any) -> dict[str, Any]:
    return {
        "pid": pid, "home": "n1", "where": "n2", "state": "running", "nmigs": 1, "locked": False, "cantmove": [], "cpu_s": 61.0,
        "rss": 5 << 20, "uid": 0, "comm": "job", "role": "agent",
    } | k  # fmt: skip
