"""What tests of a desktop in a pool do again and again."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

from tests.support.lab import logins
from tests.support.lab.helpers import COUNT, file_text, migrate, numbers, where

STOP = "/tmp/adaptive-stop"
"""A file that ends what :func:`counters` started."""


def wait_state(lab: Any, state: str) -> float:
    """Until n2 says so; seconds."""
    return logins.elapsed(lab, lambda: logins.pool(lab, "n2")["state"] == state, f"n2 is {state}")


def counters(lab: Any, count: int, *, memory: int = 0) -> list[int]:
    """Guests of n1 on n2 that print numbers into files of their home."""
    command = f"exec {COUNT} 0.02 7 {STOP}"
    if memory:
        command = f"exec python3 {os.path.dirname(COUNT.split()[-1])}/heavy.py {memory} 0.02 {STOP}"
    pids = [lab.spawn("n1", f"{command} > /tmp/out.{i}") for i in range(count)]
    for i, p in enumerate(pids):
        lab.wait_for(lambda i=i: file_text(lab, f"/tmp/out.{i}").count("\n") > 2, what="it counts")
        migrate(lab, p, "n2")
    return pids


def end_counters(lab: Any, pids: list[int]) -> list[int]:
    """Let them end by themselves: what each printed must be whole, without a gap; how far each came."""
    lab.path("n1", STOP).touch()
    lab.wait_for(lambda: not any(lab.alive("n1", p) for p in pids), "they have ended")
    out = [lab.path("n1", f"/tmp/out.{i}").read_text().partition("\n") for i in range(len(pids))]
    assert [head for head, _, _ in out] == [f"pid {p}" for p in pids]
    return [numbers(text) for _, _, text in out]


def nobody_is_here(lab: Any, pids: list[int]) -> bool:
    """No guest on n2, as home and host see it."""
    return not logins.pool(lab, "n2")["guests"] and all(where(lab, p) not in ("n2", "") for p in pids)


def events(lab: Any, node: str) -> list[dict[str, Any]]:
    """All that the node remembers."""
    return list(lab.events(node))


def stored(lab: Any, node: str = "n1") -> list[str]:
    """What lies on the node's disk of guests that nobody has the memory for."""
    d = lab.path(node, "/var/lib/mig/stored")
    return sorted(f.name for f in d.iterdir()) if d.is_dir() else []


def expel_from_n2(lab: Any, pid: int) -> str:
    """Have it sent away from n2, which stays blocked; its state afterwards."""
    lab.run("n2", "mosctl expel", check=True)
    return str(row(lab, pid)["state"])


def back_on_n2(lab: Any, pid: int) -> None:
    """Open n2, the one node with room for it."""
    lab.run("n2", "mosctl noblock", check=True)
    lab.wait_for(lambda: where(lab, pid) == "n2" and row(lab, pid)["state"] == "running", "it runs on n2")


def row(lab: Any, pid: int) -> dict[str, Any]:
    """Its row in home's mosps."""
    return next(dict(r) for r in lab.guests("n1") if r["pid"] == pid)


def configure(lab: Any, node: str, **settings: str) -> None:
    """Other values in the node's omdiscd.toml; None of ours outlives the test that calls it twice."""
    f = lab.path(node, "/etc/mig/omdiscd.toml")
    lines = [line for line in f.read_text().splitlines() if line.partition(" ")[0] not in settings]
    f.write_text("\n".join([*lines, *(f"{k} = {v}" for k, v in settings.items()), ""]))
    lab.restart_daemon(node)


def leave(lab: Any, pid: int, number: int) -> None:
    """End a login; su that is just starting swallows a signal, and then its session is still there."""
    lab.signal("n2", pid, number)
    deadline = time.monotonic() + 1
    while lab.alive("n2", pid):
        if time.monotonic() > deadline:
            lab.signal("n2", pid, signal.SIGKILL)
            return
        time.sleep(0.02)
