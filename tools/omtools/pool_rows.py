"""Merges the process lists of several nodes into one row per process.  No I/O.

A process that is away from home is listed twice: by its home agent and by its keeper.  Home decides where it runs; the host adds what only
it knows, and stands in for a home that does not answer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

Row = dict[str, Any]
"""A :class:`mig.model.GuestState` as a map."""


def merge(rows: Iterable[Row]) -> list[Row]:
    """Return one row per process, sorted by home and PID.  Its ``host_pid`` is the PID on the node where it runs, 0 if that is unknown."""
    found: dict[tuple[str, int], list[Row]] = {}
    for row in rows:
        found.setdefault((row["home"], row["pid"]), []).append(row)
    return [_combine(found[key]) for key in sorted(found)]


def _combine(rows: list[Row]) -> Row:
    keepers = sorted((r for r in rows if r["role"] == "keeper"), key=lambda r: (r["state"] == "holding", -r["since"]))
    home = next((r for r in rows if r["role"] != "keeper"), None)
    if home is None:
        return keepers[0]
    host = next((k for k in keepers if k["where"] == home["where"] and k["state"] != "holding"), None)
    if host is None:
        return home
    return home | {"host_pid": host["host_pid"], "cantmove": home["cantmove"] or host["cantmove"]}
