"""Updates of a pool that is too large for a lab, for the web page to draw."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

from omtools.web.updates import Updates

from mig.model import GuestState, NodeInfo

_PROGRAMS = ("povray", "ffmpeg", "python3", "lmp", "blastp", "Rscript", "java", "xz")


def updates(nodes: int, processes: int, seconds: int, start: float) -> Iterator[dict[str, Any]]:
    """Yield one update per second from ``start`` on.  Process ``i`` has the PID 10000 + i; a few processes move every second."""
    chance, state = random.Random(1), Updates(1000)
    infos = [NodeInfo(i, f"node{i}", f"10.0.0.{i}", cpus=8, mem_total=32 << 30, load=chance.uniform(0.3, 1.4)) for i in range(1, nodes + 1)]
    for i, n in enumerate(infos, 1):
        n.mem_free = chance.randrange(4 << 30, 28 << 30)
        n.state = "dead" if i % 61 == 0 else "alive"
        n.accepting, n.why_not = (False, "somebody is logged in by sshd") if i % 17 == 0 else (True, "")
    names = [n.name for n in infos if n.state == "alive"]
    guests = [
        GuestState("agent", 10000 + i, chance.choice(names[::5]), chance.choice(names), "running", 1, uid=1000 + i % 7, rss=i << 18)
        for i in range(processes)
    ]
    for g in guests:
        g.comm = chance.choice(_PROGRAMS)
    for name in names[1:]:
        state.receive({"report": {"node": name, "guests": [], "checkpoints": [], "missing": ""}})
    for second in range(seconds):
        for n in infos:
            n.load = max(0.0, n.load + chance.uniform(-0.05, 0.05))
        for g in guests[second % 10 :: 10]:
            g.cpu_s += 10
        for g in chance.sample(guests, chance.randrange(2)):
            move = {"t": start + second, "kind": "move", "outcome": "arrived", "node": g.home, "home": g.home, "from": g.where}
            g.where = chance.choice(names)
            state.receive({"event": move | {"to": g.where, "pid": g.pid, "comm": g.comm, "pause_ms": chance.uniform(30, 70)}})
        status = {"self": names[0], "auto": "all", "policy": "economy", "efficiency": 0.9, "nodes": [vars(n) for n in infos]}
        yield state.next(start + second, status, [vars(g) for g in guests])
