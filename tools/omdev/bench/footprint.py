"""Measures the helper processes, memory and CPU time that each idle guest costs at home and on its host."""

from __future__ import annotations

import contextlib
import re
import time
from collections import Counter
from typing import NamedTuple

from omtools.client import Client
from omtools.moslab import enter, ready
from omtools.moslab import lab as labs

from mig.errors import MigError
from mig.kernel import procfs
from omdev.bench import lab, table

GUESTS, GUESTS_QUICK = 8, 2
_PROGRAM = "sleep"
_SETTLE_S = 6.0
"""Seconds after which the helpers of a move have exited, including those that were forked in advance and not needed."""
_NODES = {"n1": "home", "n2": "host"}


class Cost(NamedTuple):
    """What each guest adds to the processes called ``name`` on one node: their number, PSS in MiB, and percent of a CPU."""

    node: str
    name: str
    processes: float
    mib: float
    cpu: float


def _cpu_ns(pid: int) -> int:
    with contextlib.suppress(OSError):  # it has exited
        return time.clock_gettime_ns(~pid << 3 | 2)  # the ID that clock_getcpuclockid(3) returns
    return 0


def _usage(nodes: labs.Lab, name: str, seconds: int) -> tuple[Counter[str], Counter[str], Counter[str]]:
    """Return the number of a node's processes, their PSS in KiB and their CPU nanoseconds per second, by name.

    The guests, their deputies and their shells are left out.
    """
    count, kib, cpu = Counter[str](), Counter[str](), Counter[str]()
    used = {pid: _cpu_ns(pid) for pid in procfs.tree(int(nodes.pid_file(nodes.node(name)).read_text()))}
    time.sleep(seconds)
    for pid, ns in [(pid, _cpu_ns(pid) - before) for pid, before in used.items()]:
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            comm, pss = procfs.stat(pid).comm, re.search(rb"\nPss: +(\d+)", procfs.read(f"/proc/{pid}/smaps_rollup"))
            if pss and comm not in (_PROGRAM, "sh"):
                count[comm] += 1
                kib[comm] += int(pss[1])
                cpu[comm] += ns // seconds
    return count, kib, cpu


def _add_guests(nodes: labs.Lab, number: int) -> None:
    """Start guests on n2 one after the other, each as the child of a shell, and wait until their moves are over."""
    home = nodes.node("n1")
    with Client(ready.tree(nodes, home) / ready.CONTROL) as client:

        def running() -> int:
            return sum(g["where"] == "n2" and g["state"] == "running" for g in client.call("guests", all=True)["guests"])

        for wanted in range(running() + 1, running() + number + 1):
            enter.spawn(nodes, home, ["sh", "-c", f"mosrun -L -N n2 {_PROGRAM} 3600; exit"], user="1000", cwd="/")
            deadline = time.monotonic() + lab.ALL
            while running() < wanted:
                if time.monotonic() > deadline:
                    raise MigError(f"guest {wanted} has not arrived on n2 in {lab.ALL:g} s")
                time.sleep(0.1)
    time.sleep(_SETTLE_S)


def measure(quick: bool) -> list[Cost]:
    """Return the growth of both nodes for each guest after the first. Raises :class:`MigError`.

    All processes count, because the PSS of the fork server falls as more helpers share its pages.
    """
    number, seconds = (GUESTS_QUICK, 1) if quick else (GUESTS, 10)
    with lab.up() as nodes:
        _add_guests(nodes, 1)
        before = {name: _usage(nodes, name, seconds) for name in _NODES}
        _add_guests(nodes, number)
        costs = []
        for node, had in before.items():
            has = _usage(nodes, node, seconds)
            for name in sorted({*has[0], *had[0]}):
                count, kib, ns = ((now[name] - then[name]) / number for now, then in zip(has, had, strict=True))
                costs.append(Cost(_NODES[node], name, count, kib / 1024, ns / 1e7))
        return costs


def report(costs: list[Cost]) -> str:
    """Format the costs and their sum."""
    total = Cost("both", "all", sum(c.processes for c in costs), sum(c.mib for c in costs), sum(c.cpu for c in costs))
    shown = [c for c in (*costs, total) if c.processes or abs(c.mib) >= 0.05 or c.cpu >= 0.01]
    body = [[f"{c.node}: {c.name}", f"{c.processes:.1f}", f"{c.mib:.1f}", f"{c.cpu:.2f}"] for c in shown]
    return table.table(["each further idle guest", "processes", "MiB (PSS)", "CPU, %"], body)
