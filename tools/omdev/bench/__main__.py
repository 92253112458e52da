"""``python -m omdev.bench [--quick]``: measure, print tables, write ``out/bench.json``; with ``--only``: print one part."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from omtools.moslab import lab as labs

from mig.errors import MigError, NotPermitted
from omdev.bench import (
    away,
    away_work,
    files,
    footprint,
    lab,
    machine,
    memory,
    network,
    parallel,
    peers,
    saving,
    service,
    shapes,
    spread,
    starts,
    table,
    target,
)
from omdev.bench.samples import PEERS, RUNC, Sample, rows

OUT = Path(__file__).parents[3] / "out"
FULL = {4: 7, 64: 7, 1024: 3, 4096: 3}
"""The number of rounds for each process size in MiB."""
QUICK = {4: 1}
LINK = ((memory.RANDOM, 64, 3), (memory.RANDOM, 1024, 3), (memory.HEAP, 1024, 3))
LINK_QUICK = ((memory.RANDOM, 16, 1), (memory.HEAP, 16, 1))
TRACKED = (256, 7)
TRACKED_QUICK = (16, 1)
FILES = (64, 7)
"""The file benchmark's size in MiB and number of rounds."""
FILES_QUICK = (4, 1)
CONNECTIONS = (256, 15)
"""The connection benchmark's stream size in MiB and number of rounds."""
CONNECTIONS_QUICK = (8, 1)
SAVED = {64: 5, 1024: 5}
"""The checkpoint benchmark's number of rounds for each process size in MiB."""
SAVED_QUICK = {4: 1}
PARTS = "moves", "shapes", "link", "connections", "checkpoints", "away", "parallel", "service", "footprint"
Saved = dict[int, saving.Seen]


class Peers:
    """The process that measures CRIU and runc."""

    def __init__(self, program: Path, nodes: labs.Lab) -> None:
        self._process = subprocess.Popen(peers.command(program, nodes.name), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def measure(self, peer: str, mib: int, number: int, *more: int) -> Sample:
        """Measure one move by ``peer``; ``more`` is as for :class:`omdev.bench.lab.Guest`. Raises :class:`MigError`."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps({"peer": peer, "mib": mib, "more": more}) + "\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        m: dict[str, Any] = json.loads(line) if line else {"error": "the process that measures it has ended"}
        if "error" in m:
            raise MigError(f"{peer} of {mib} MiB: {m['error']}")
        return Sample(peer, mib, number, m["felt"], m["total"], steps=m["steps"])

    def close(self) -> None:
        """Stop the measuring process and everything that it started."""
        self._process.communicate()


@contextlib.contextmanager
def _scratch() -> Iterator[Path]:
    """Create a scratch directory on the project's file system, which the lab's nodes can see."""
    OUT.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=OUT) as name:
        os.chmod(name, 0o755)
        yield Path(name)


def _say(text: str) -> None:
    print(f"bench: {text}", file=sys.stderr, flush=True)


def _fitting(plan: dict[int, int]) -> dict[int, int]:
    """Drop the sizes that do not fit in memory; two copies of the process and two of its images coexist briefly."""
    free = machine.available()
    for mib in [m for m in plan if (m << 20) * 5 > free]:
        _say(f"{mib} MiB is left out: {free / machine.GIB:.1f} GiB of memory are free, five times its size are needed")
    return {mib: rounds for mib, rounds in plan.items() if (mib << 20) * 5 <= free}


def measure_moves(plan: dict[int, int], samples: list[Sample], failures: list[str]) -> None:
    """Measure our moves and the peers' in interleaved rounds, so that noise on the machine affects both alike."""
    cores = len(os.sched_getaffinity(0))
    with _scratch() as scratch, contextlib.ExitStack() as stack:
        program = target.build(scratch)
        # nodes without a quota: the peers have none either
        nodes = stack.enter_context(lab.up("--cpus", str(cores)))
        others = Peers(program, nodes)
        stack.callback(others.close)
        there = [p for p in PEERS if p != RUNC or machine.describe()["runc"]]
        if RUNC not in there:
            _say("runc is not installed, so it is left out; `make bench` installs it")
        for mib, rounds in plan.items():
            for number in range(rounds):
                _say(f"{mib} MiB, round {number + 1} of {rounds}")
                todo = ["", *there]
                for who in todo[number % len(todo) :] + todo[: number % len(todo)]:
                    try:
                        if who:
                            samples.append(others.measure(who, mib, number))
                        else:
                            samples += lab.journey(nodes, program, mib, number)
                            samples.append(lab.repeated_move(nodes, program, mib, number))
                    except MigError as e:
                        failures.append(e.one_line())
                        _say(failures[-1])


def measure_shapes(plan: dict[shapes.Shape, int], failures: list[str]) -> list[shapes.Round]:
    """Measure moves of process trees and of shared memory against plain CRIU."""
    _say("trees, and shared memory")
    with _scratch() as scratch, contextlib.ExitStack() as stack:
        program = target.build(scratch)
        nodes = stack.enter_context(lab.up("--cpus", str(len(os.sched_getaffinity(0)))))
        others = Peers(program, nodes)
        stack.callback(others.close)
        return shapes.measure(nodes, others.measure, program, plan, failures)


def measure_starts(quick: bool) -> dict[str, list[float]]:
    """Measure the startup times of a lab and of programs, in milliseconds."""
    times: dict[str, list[float]] = {}
    for _ in range(1 if quick else 5):
        for what, took in starts.lab_times().items():
            times.setdefault(what, []).append(took)
    with lab.up() as nodes:
        times |= starts.program_times(nodes, 3 if quick else 15)
    return times


def measure_memory(quick: bool, failures: list[str]) -> tuple[list[memory.Link], list[float]]:
    """Measure moves over a gigabit link, and the slowdown caused by dirty page tracking."""
    with _scratch() as scratch:
        program = target.build(scratch)
        links = memory.over_gigabit(program, LINK_QUICK if quick else LINK, _say, failures)
        _say("what tracking costs")
        try:
            return links, memory.slowdown(program, *(TRACKED_QUICK if quick else TRACKED))
        except MigError as e:
            failures.append(e.one_line())
            return links, []


def measure_spread(quick: bool, failures: list[str]) -> list[spread.Spread]:
    """Measure how quickly ten loops that start on one node spread over three."""
    _say("ten loops are spread over three nodes")
    try:
        return [spread.measure(quick=quick) for _ in range(1 if quick else 3)]
    except MigError as e:
        failures.append(e.one_line())
        return []


def measure_files(quick: bool, failures: list[str]) -> files.Times:
    """Measure file access at home and from a guest."""
    _say("home's files")
    try:
        with lab.up() as nodes:
            return files.times(nodes, *(FILES_QUICK if quick else FILES))
    except MigError as e:
        failures.append(e.one_line())
        return {}


def measure_network(quick: bool, failures: list[str]) -> network.Seen:
    """Measure moves of a server with open connections."""
    _say("connections")
    try:
        # a quota would slow the stream by TLS, and not the relays
        with lab.up("--cpus", str(len(os.sched_getaffinity(0)))) as nodes:
            return network.times(nodes, *(CONNECTIONS_QUICK if quick else CONNECTIONS))
    except MigError as e:
        failures.append(e.one_line())
        return {}


def measure_saving(quick: bool, failures: list[str]) -> Saved:
    """Measure checkpoints, and recovery from a dead host, for each process size."""
    _say("checkpoints")
    try:
        with _scratch() as scratch, lab.up() as nodes:
            program = target.build(scratch)
            return {mib: saving.times(nodes, program, mib, rounds) for mib, rounds in (SAVED_QUICK if quick else SAVED).items()}
    except MigError as e:
        failures.append(e.one_line())
        return {}


def measure_away(quick: bool, failures: list[str]) -> list[away_work.Times]:
    """Measure ordinary work and the compile farm against ssh; a part that fails is empty."""
    found = []
    parts = {
        "ordinary work at home, as a guest and by ssh": away.kinds, "the same over a delayed link": away.delayed,
        "the compile farm": away.farm, "several jobs at once": away.crowd, "ten times the work": away.growth,
    }  # fmt: skip
    for what, measure in parts.items():
        _say(what)
        try:
            found.append(measure(quick))
        except MigError as e:
            failures.append(e.one_line())
            found.append({})
    return found


def _attempt[R](what: str, measure: Callable[[bool], R], quick: bool, failures: list[str]) -> R | None:
    """Return the result of ``measure``, or None after adding its error to ``failures``."""
    _say(what)
    try:
        return measure(quick)
    except MigError as e:
        failures.append(e.one_line())
        return None


def _saving(saved: Saved) -> str:
    return "\n\n".join(table.compared(f"checkpoints, {mib} MiB", seen, saving.COMPARED) for mib, seen in saved.items())


def _tracked(found: list[float]) -> str:
    if not found:
        return ""
    return f"Work done while writes are tracked: {statistics.median(found):.2f} of that done untracked ({min(found):.2f}-{max(found):.2f})."


def _report(
    result: dict[str, Any], samples: list[Sample], times: dict[str, list[float]], links: list[memory.Link], tracked: list[float],
    spreads: list[spread.Spread], home: files.Times, connections: network.Seen, saved: Saved, shaped: list[shapes.Round],
) -> str:  # fmt: skip
    m = result["machine"]
    head = f"{m['date']}, {m['processor']}, {m['memory']}, kernel {m['kernel']}, CRIU {m['criu']}, runc {m['runc'] or '-'}"
    parts = [f"{head}\nload {result['load_before']} before, {result['load_after']} after; medians, milliseconds"]
    if samples:
        parts += [table.moves(samples), table.ratios(samples), table.steps(samples)]
    if shaped:
        parts.append(shapes.report(shaped))
    parts += [memory.link_table(links), _tracked(tracked)]
    if times:
        body = [[what, table.ms(statistics.median(t)), f"{table.ms(min(t))}-{table.ms(max(t))}", str(len(t))] for what, t in times.items()]
        parts.append(table.table(["start", "time", "from-to", "runs"], body))
    if home:
        parts.append(table.files(home))
    if connections:
        parts.append(table.compared("connections", connections, network.COMPARED))
    parts.append(_saving(saved))
    if spreads:
        body = [
            [f"run {i + 1}", spread.seconds(s.spread), f"{s.total:.1f}", f"{s.total / s.ideal:.2f}", str(s.moves)]
            for i, s in enumerate(spreads)
        ]
        parts.append(table.table(["ten loops, three nodes", "spread after s", "ended after s", "to the ideal", "moves"], body))
    return "\n\n".join(p for p in parts if p)


def run_part(part: str, quick: bool) -> int:
    """Measure and print only one of :data:`PARTS`; the result is as for :func:`run`."""
    samples: list[Sample] = []
    failures: list[str] = []
    if part == "moves":
        measure_moves(QUICK if quick else _fitting(FULL), samples, failures)
        print(*(show(samples) for show in (table.moves, table.ratios, table.steps)), sep="\n\n")
    elif part == "link":
        print(memory.link_table(measure_memory(quick, failures)[0]))
    elif part == "connections":
        if seen := measure_network(quick, failures):
            print(table.compared(part, seen, network.COMPARED))
    elif part == "checkpoints":
        print(_saving(measure_saving(quick, failures)))
    elif part == "away":
        print(away.report(*measure_away(quick, failures)))
    elif part == "parallel":
        if speedups := _attempt("parallel programs", parallel.measure, quick, failures):
            print(parallel.report(speedups))
    elif part == "service":
        if served := _attempt("a service address", service.measure, quick, failures):
            print(service.report(served))
    elif part == "footprint":
        if costs := _attempt("idle guests", footprint.measure, quick, failures):
            print(footprint.report(costs))
    else:
        print(shapes.report(measure_shapes(shapes.QUICK if quick else shapes.SHAPES, failures)))
    if failures:
        raise MigError(f"{len(failures)} measurement(s) failed", reasons=failures)
    return 0


def run(quick: bool, out: Path) -> int:
    """Measure everything; 0, or 4 when something could not be measured."""
    if os.geteuid() != 0:
        raise NotPermitted("the benchmark must be run as root", hint="it makes labs and moves processes")
    began = time.monotonic()
    result: dict[str, Any] = {"machine": machine.describe(), "quick": quick, "load_before": machine.load()}
    samples: list[Sample] = []
    failures: list[str] = []
    measure_moves(QUICK if quick else _fitting(FULL), samples, failures)
    shaped = measure_shapes(shapes.QUICK if quick else shapes.SHAPES, failures)
    links, tracked = measure_memory(quick, failures)
    _say("starts")
    times = measure_starts(quick)
    home = measure_files(quick, failures)
    connections = measure_network(quick, failures)
    saved = measure_saving(quick, failures)
    spreads = measure_spread(quick, failures)
    work, delayed_work, builds, crowds, grown = measure_away(quick, failures)
    speedups = _attempt("parallel programs", parallel.measure, quick, failures)
    served = _attempt("a service address", service.measure, quick, failures)
    costs = _attempt("idle guests", footprint.measure, quick, failures)
    result |= {"load_after": machine.load(), "seconds": round(time.monotonic() - began, 1), "failures": failures, "starts": times}
    result["rows"] = [dataclasses.asdict(r) for r in rows(samples)]
    result |= {
        "shapes": [dataclasses.asdict(x) for x in shaped],
        "links": [dataclasses.asdict(x) for x in links],
        "tracked": tracked,
        "spread": [dataclasses.asdict(x) for x in spreads],
        "files": home,
        "connections": connections,
        "checkpoints": saved,
        "away": work,
        "away_delayed": delayed_work,
        "farm": builds,
        "service": served,
        "crowd": crowds,
        "growth": grown,
        "footprint": [c._asdict() for c in costs or ()],
        "parallel": speedups._asdict() if speedups else None,
    }
    result["samples"] = [dataclasses.asdict(s) for s in samples]
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps(result, indent=1) + "\n")
    print(_report(result, samples, times, links, tracked, spreads, home, connections, saved, shaped))
    print(f"\n{away.report(work, delayed_work, builds, crowds, grown)}")
    if speedups:
        print(f"\n{parallel.report(speedups)}")
    if served:
        print(f"\n{service.report(served)}")
    if costs:
        print(f"\n{footprint.report(costs)}")
    print(f"\n{result['seconds']:.0f} s; all samples: {out}")
    if failures:
        raise MigError(f"{len(failures)} measurement(s) failed", reasons=failures)
    return 0


def main() -> int:
    """Run the benchmark as the command line asks."""
    p = argparse.ArgumentParser(prog="python -m omdev.bench", description=__doc__)
    p.add_argument("--quick", action="store_true", help="one round of 4 MiB: does it work?")
    p.add_argument("--only", choices=PARTS, help="one part: pauses by size, of trees and shared memory, over 1 Gbit/s, ...")
    p.add_argument("--json", type=Path, default=OUT / "bench.json", metavar="FILE", help="where all samples go (default: %(default)s)")
    a = p.parse_args()
    signal.signal(signal.SIGTERM, lambda n, _: sys.exit(128 + n))  # what was made goes again
    try:
        return run_part(a.only, a.quick) if a.only else run(a.quick, a.json)
    except MigError as e:
        print("\n".join(f"bench: {line}" for line in e.lines()), file=sys.stderr)
        return e.exit_code
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
