"""``python -m omdev.bench.prolog``: measures how long Slurm's prolog delays a job while guests of 64 MiB leave its node.

Slurm starts the job when the prolog exits. The lab's nodes share this machine's CPUs, so several guests take longer than in a real pool.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from omtools.client import Client
from omtools.moslab import lab as labs
from omtools.moslab import ready

from mig.errors import MigError
from omdev.bench import lab, target

MIB = 64
_TIMED = """import subprocess, sys, time
began = time.time()
subprocess.run(sys.argv[1:], check=True)
print(began, time.time())"""


class Delay(NamedTuple):
    """One run of the prolog; all in milliseconds."""

    total: float
    until_empty: float
    """From the prolog's start until the last guest runs elsewhere."""


def measure(nodes: labs.Lab, program: Path, guests: int) -> Delay:
    """Move ``guests`` processes to n2, and run the prolog and the epilog there."""
    node = nodes.node("n2")

    def hook(context: str) -> list[float]:
        variables = f"SLURM_SCRIPT_CONTEXT={context}_slurmd", "SLURM_JOB_ID=1"
        said = lab.run(nodes, node, "env", *variables, sys.executable, "-S", "-c", _TIMED, f"{sys.prefix}/bin/mosbatch")
        return [float(word) for word in said.split()]

    with contextlib.ExitStack() as stack, Client(ready.tree(nodes, nodes.node("n1")) / ready.CONTROL) as home:
        while not all(n["accepting"] for n in home.call("status")["nodes"]):
            time.sleep(0.1)
        for _ in range(guests):
            guest, since = stack.enter_context(lab.Guest(nodes, program, MIB)), time.time()
            guest.move("", "n2", 0)
            guest.wait_for_all(since)
        began, ended = hook("prolog")
        while len(moves := _arrivals(home, began)) < guests:
            if time.time() > began + lab.ALL:
                raise MigError(f"{len(moves)} of {guests} guests have left n2")
            time.sleep(0.02)
        hook("epilog")
    return Delay(1e3 * (ended - began), 1e3 * (max(moves, default=began) - began))


def _arrivals(home: Client, since: float) -> list[float]:
    return [e["t"] for e in home.call("events", since=since)["events"] if (e["kind"], e.get("outcome")) == ("move", "arrived")]


def main() -> int:
    """Print the medians for each number of guests."""
    p = argparse.ArgumentParser(prog="python -m omdev.bench.prolog", description=__doc__)
    p.add_argument("--rounds", type=int, default=5, help="the number of rounds (default: %(default)s)")
    rounds = p.parse_args().rounds
    signal.signal(signal.SIGTERM, lambda n, _: sys.exit(128 + n))  # the lab is removed
    print(f"load {os.getloadavg()[0]:.1f}; medians in ms\nguests  delay  (longest)  until the last guest has left")
    with tempfile.TemporaryDirectory(dir=sys.prefix) as scratch, lab.up() as nodes:
        os.chmod(scratch, 0o755)
        program = target.build(Path(scratch))
        for guests in (0, 1, 3):
            delays = [measure(nodes, program, guests) for _ in range(rounds)]
            total, until_empty = map(statistics.median, zip(*delays, strict=True))
            print(f"{guests:6}  {total:5.0f}  {max(delays).total:9.0f}  {until_empty:29.0f}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
