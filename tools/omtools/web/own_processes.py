"""Lists the caller's processes on this node, so that the page can offer those that the pool does not know yet."""

from __future__ import annotations

import os
import shlex
from typing import Any

import psutil

from omtools import mosps

MAX_ROWS = 100
_MAX_COMMAND = 300


def busiest() -> list[dict[str, Any]]:
    """Return the caller's processes with the most CPU time first, without the Cockpit session that runs the page."""
    uid, me = os.getuid(), psutil.Process()
    session = {me.pid, *(parent.pid for parent in me.parents())}
    rows = []
    for process in psutil.process_iter(["uids", "name", "cmdline", "cpu_times", "memory_info"]):
        info = process.info
        if not all(info.values()) or info["uids"].real != uid or process.pid in session or "omtools.web" in info["cmdline"]:
            continue  # a zombie lacks some values
        rows.append({
            "pid": process.pid, "uid": uid, "user": mosps.user(uid), "comm": info["name"], "rss": info["memory_info"].rss,
            "command": shlex.join(info["cmdline"])[:_MAX_COMMAND], "cpu_s": info["cpu_times"].user + info["cpu_times"].system,
        })  # fmt: skip
    return sorted(rows, key=lambda row: -row["cpu_s"])[:MAX_ROWS]
