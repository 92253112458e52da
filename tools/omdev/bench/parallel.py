"""Measures how much sooner unmodified parallel programs finish on three equal nodes than on one, and what short children cost a guest.

Only the balancer spreads the programs. make and the script are moved to n2 before they start a child, so their trees must split; the
parent of the Python pool stays at home.
"""

from __future__ import annotations

import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from omtools.moslab import lab as labs

from mig.errors import MigError
from omdev.bench import lab, table
from omdev.bench.spread import CPUS

UID = 1000
WORKERS = 6
STEPS, TASKS = 12, 120
"""The number of make's steps and of the pool's tasks."""
WORK_S, WORK_QUICK_S = 120.0, 3.0
"""Seconds that each program takes on one node."""
CHILDREN = 1000

_AWK = "awk -v k={name} 'BEGIN {{ for (i = 0; i < {loops}; i++) s = (31 * s + i + k) % 1000003; print k, s }}'"
_POOL = """import multiprocessing
def task(k):
    s = 0
    for i in range({loops}):
        s = (31 * s + i + k) % 1000003
    return s
print(multiprocessing.Pool({workers}).map(task, range({tasks}), 1))
"""
_FORKS = "began=$EPOCHREALTIME; for ((i = 0; i < {count}; i++)); do /bin/true; done; echo $began $EPOCHREALTIME"


class Program(NamedTuple):
    """A parallel program: its title, its command, and the options with which mosrun starts it on the pool."""

    title: str
    argv: list[str]
    options: list[str]


class Result(NamedTuple):
    """Seconds on one node and on three by program, and seconds for the short children at home and on a host."""

    programs: dict[str, tuple[float, float]]
    children: tuple[float, float]


def _pool(loops: int, workers: int, tasks: int) -> list[str]:
    return ["/usr/bin/python3", "-c", _POOL.format(loops=loops, workers=workers, tasks=tasks)]


def programs(awk_loops: int, python_loops: int) -> list[Program]:
    """Return the three programs, each of which does this many loop iterations in total."""
    steps = " ".join(map(str, range(STEPS)))
    makefile = f"all: {steps}\n{steps}:\n\t@{_AWK.format(name='$@', loops=awk_loops // STEPS)}"
    script = f"for k in $(seq {WORKERS}); do {_AWK.format(name='$k', loops=awk_loops // WORKERS)} & done; wait"
    return [
        Program(f"make -j{WORKERS}, {STEPS} steps", ["make", f"-j{WORKERS}", "--eval", makefile, "all"], ["-N", "n2"]),
        Program(f"a script with {WORKERS} workers", ["bash", "-c", script], ["-N", "n2"]),
        Program(f"Pool({WORKERS}).map, {TASKS} tasks", _pool(python_loops // TASKS, WORKERS, TASKS), ["--children"]),
    ]


def _time(nodes: labs.Lab, node: labs.Node, *argv: str) -> tuple[float, list[bytes]]:
    """Return the wall time of a command and the sorted lines of its output."""
    began = time.monotonic()
    output = lab.run(nodes, node, *argv, uid=UID)
    return time.monotonic() - began, sorted(output.splitlines())


def _calibrate(nodes: labs.Lab, seconds: float) -> list[Program]:
    """Return the programs with as much work as one node does in ``seconds``."""
    home, loops = nodes.nodes[0], 20_000_000
    overhead, _ = _time(nodes, home, "true")
    awk, _ = _time(nodes, home, "sh", "-c", _AWK.format(name=0, loops=loops))
    python, _ = _time(nodes, home, *_pool(loops, 1, 1))
    return programs(*(int(loops * seconds / (took - overhead)) for took in (awk, python)))


def _time_children(nodes: labs.Lab, count: int) -> tuple[float, float]:
    """Return the median seconds for ``count`` short children of a shell at home and of one on n2, without the shell's own start."""

    def once(*options: str) -> float:
        began, ended = lab.run(nodes, nodes.nodes[0], "mosrun", *options, "bash", "-c", _FORKS.format(count=count), uid=UID).split()
        return float(ended) - float(began)

    home, guest = zip(*((once("-h"), once("-L", "-N", "n2")) for _ in range(3)), strict=True)
    return statistics.median(home), statistics.median(guest)


def measure(quick: bool) -> Result:
    """Run everything in a lab of its own. Raises :class:`MigError`, also if a program's output differs on the pool."""
    with lab.up("--cpus", str(CPUS), "--set", "auto=mosrun") as nodes:
        work = _calibrate(nodes, WORK_QUICK_S if quick else WORK_S)
        with ThreadPoolExecutor() as threads:  # one baseline per node, so that the machine is as busy as in the runs on the pool
            baselines = list(threads.map(lambda node, program: _time(nodes, node, *program.argv), nodes.nodes, work))
        times = {}
        for program, (alone, expected) in zip(work, baselines, strict=True):
            pooled, output = _time(nodes, nodes.nodes[0], "mosrun", *program.options, *program.argv)
            if output != expected:
                raise MigError(f"{program.title}: the output on three nodes differs from that on one")
            times[program.title] = alone, pooled
        return Result(times, _time_children(nodes, CHILDREN // 100 if quick else CHILDREN))


def report(result: Result) -> str:
    """Return the result as a Markdown table and a sentence."""
    body = [[title, f"{one:.1f}", f"{three:.1f}", f"{one / three:.2f}"] for title, (one, three) in result.programs.items()]
    home, guest = result.children
    children = f"Short children take {guest / home:.1f} times as long on a host as at home ({table.ms(guest * 1e3)} ms in all)."
    return f"{table.table(['parallel program', 'one node, s', 'three nodes, s', 'speedup'], body)}\n\n{children}"
