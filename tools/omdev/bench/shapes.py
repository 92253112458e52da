"""Measures the pause of moving process trees and shared memory, against that of plain CRIU."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from omtools.moslab import lab as labs

from mig.errors import MigError
from omdev.bench import lab
from omdev.bench.samples import CRIU, HERE_TO_N2, Sample
from omdev.bench.table import ms, table

MIB = 4
"""The private memory of each process, in MiB."""
Peer = Callable[..., Sample]
"""A function with the signature of ``Peers.measure``."""


@dataclass(frozen=True)
class Shape:
    """A target with ``children`` idle child processes and ``shared`` MiB of shared memory."""

    children: int = 0
    shared: int = 0

    def __str__(self) -> str:
        return f"{self.children} children" if self.children else f"{self.shared} MiB shared"


SHAPES = {Shape(1): 5, Shape(10): 5, Shape(100): 3, Shape(shared=0): 5, Shape(shared=64): 5, Shape(shared=256): 3}
"""The number of rounds for each shape."""
QUICK = {Shape(3): 1, Shape(shared=4): 1}


@dataclass(frozen=True)
class Round:
    """The result of one round, in milliseconds: our pause, the peer's pause, and our preparation time before the pause."""

    shape: str
    ours: float
    peer: float
    before: float


def measure(nodes: labs.Lab, peer: Peer, program: Path, plan: dict[Shape, int], failures: list[str]) -> list[Round]:
    """Measure every shape in ``plan`` for its number of rounds."""
    found = []
    for shape, rounds in plan.items():
        for number in range(rounds):
            more = shape.children, shape.shared
            try:
                theirs = peer(CRIU, MIB, number, *more)
                with lab.Guest(nodes, program, MIB, *more) as guest:
                    ours = guest.move(HERE_TO_N2, "n2", number)
                found.append(Round(str(shape), ours.felt, theirs.felt, ours.prepare))
            except MigError as e:
                failures.append(f"{shape}: {e.one_line()}")
    return found


def report(rounds: Sequence[Round]) -> str:
    """Format the medians as a table; ratios are computed within each round."""
    body = []
    for shape in dict.fromkeys(r.shape for r in rounds):
        mine = [r for r in rounds if r.shape == shape]
        columns = [statistics.median(getattr(r, name) for r in mine) for name in ("ours", "peer", "before")]
        ratio = statistics.median(r.ours / r.peer for r in mine)
        body.append([shape, ms(columns[0]), ms(columns[1]), f"{ratio:.2f}", ms(columns[2])])
    return table(["home to n2", "pause", CRIU, "ratio", "before it"], body)
