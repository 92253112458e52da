"""Turns omdiscd's answers into updates for the page (``page/store.js`` applies them).  Only changed processes are sent."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

from omtools import mosps, pool_rows

MAX_EVENTS = 1000
"""Events per update; the page keeps no more."""
_NODE_KEYS = ("name", "addr", "state", "speed", "cpus", "load", "mem_total", "mem_free", "age_s", "version", "kernel")
_UP = ("alive", "suspect")

Map = dict[str, Any]
_user = cache(mosps.user)


class Updates:
    """The state of one page: the last report of each node, and the rows that the page already has."""

    def __init__(self, uid: int) -> None:
        self._uid = uid
        self._reports: dict[str, Map] = {}
        self._own_checkpoints: list[Map] = []
        self._events: deque[Map] = deque(maxlen=MAX_EVENTS)
        self._sent_rows: dict[str, Map] = {}
        self._sent_jobs: list[Map] | None = None

    def receive(self, item: Map) -> None:
        """Store a node's ``report``, an ``event`` or this node's ``own_checkpoints``."""
        if "report" in item:
            self._reports[item["report"]["node"]] = item["report"]
        if "event" in item:
            self._events.append(item["event"])
        self._own_checkpoints = item.get("own_checkpoints", self._own_checkpoints)

    def next(self, now: float, status: Mapping[str, Any], own_rows: list[Map]) -> Map:
        """Return the next update, given this node's answers to ``status`` and ``guests``."""
        me, nodes = status["self"], _current(status["nodes"])
        others = {n["name"] for n in nodes if n["state"] in _UP} - {me}
        self._reports = {name: report for name, report in self._reports.items() if name in others}
        merged = pool_rows.merge([*own_rows, *(row for report in self._reports.values() for row in report["guests"])])
        rows = {row["key"]: row for row in (_process(guest, me) for guest in merged)}
        jobs = _jobs(me, self._own_checkpoints) + [job for name, r in self._reports.items() for job in _jobs(name, r["checkpoints"])]
        update = {
            "now": now, "uid": self._uid, **{k: status[k] for k in ("self", "auto", "policy", "efficiency")},
            "nodes": [_node(n) for n in nodes],
            "missing": [why for name in sorted(others) if (why := self._why_missing(name))],
            "changed": [row for key, row in rows.items() if self._sent_rows.get(key) != row],
            "removed": [key for key in self._sent_rows if key not in rows],
            "events": list(self._events),
            **({"checkpoints": jobs} if jobs != self._sent_jobs else {}),
        }  # fmt: skip
        self._events.clear()
        self._sent_rows, self._sent_jobs = rows, jobs
        return update

    def _why_missing(self, node: str) -> str:
        return str(self._reports[node]["missing"]) if node in self._reports else f"{node} has not answered yet"


def _current(nodes: list[Map]) -> list[Map]:
    """Drop dead nodes whose name is in use again: a reinstalled machine has a new id, and its old one stays in the table for a while."""
    live = {n["name"] for n in nodes if n["state"] in _UP}
    return [n for n in nodes if n["state"] in _UP or n["name"] not in live]


def _node(n: Map) -> Map:
    why_not = "" if n["accepting"] else n["why_not"] or "blocked"
    if {"none", "unfit"} & set(n["criu"].split()):
        why_not = why_not or "its CRIU is missing or does not suit its kernel"
    return {"id": str(n["id"]), "why_not": why_not, **{k: n[k] for k in _NODE_KEYS}}  # JavaScript rounds large numbers


def _process(guest: Map, me: str) -> Map:
    """Return a row for the page.  ``local_pid`` names the process in requests to this node; it is 0 if this node is not involved."""
    row = mosps.row(guest)
    local_pid = row["pid"] if row["home"] == me else guest["host_pid"] if row["where"] == me else 0
    return {
        **{k: row[k] for k in ("pid", "home", "where", "nmigs", "locked", "cantmove", "rss", "uid", "comm", "arriving", "ports")},
        "key": f"{row['home']}/{row['pid']}", "local_pid": local_pid, "user": _user(row["uid"]), "cpu_s": int(row["cpu_s"]),
        "state": mosps.state(row), "note": mosps.why_stalled(row),
    }  # fmt: skip


def _jobs(node: str, checkpoints: Iterable[Map]) -> list[Map]:
    """Return one row per job from a node's checkpoints, which come oldest first: the newest, with the count and size of all."""
    jobs: dict[str, Map] = {}
    for row in checkpoints:
        name = row["checkpoint"].partition("/")[0]
        earlier = jobs.get(name, {"count": 0, "bytes": 0})
        totals = {"count": earlier["count"] + 1, "bytes": earlier["bytes"] + row["bytes"]}
        jobs[name] = {"home": node, **row, **totals, "node": node, "user": _user(row["uid"])}
    return list(jobs.values())
