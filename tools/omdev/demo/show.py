"""Prints the demo's output as plain ASCII lines of at most 79 columns, so that it reads the same in a file."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence

from omdev.demo.pool import Move

WIDTH = 79
INDENT = " " * 8


def say(text: str = "") -> None:
    """Print a line and flush it."""
    print(text.encode("ascii", "replace").decode(), flush=True)


def paragraph(text: str, *, indent: str = "") -> None:
    """Print text wrapped to the demo's width."""
    say(textwrap.fill(text, WIDTH, initial_indent=indent, subsequent_indent=indent))


def title(text: str) -> None:
    """Print a section heading."""
    say(f"\n== {text} {'=' * max(0, WIDTH - 4 - len(text))}")


def clock(seconds: float) -> str:
    """Format the time since the jobs started, for the left column."""
    return f"{seconds:3.0f} s"


def places(seconds: float, nodes: Sequence[str], where: Mapping[str, str]) -> None:
    """Print a table row that shows which jobs run on each node. ``where`` maps jobs to nodes."""
    cells = [" ".join(job for job, node in where.items() if node == n) or "-" for n in nodes]
    say(f"{clock(seconds)} | " + " | ".join(f"{c:<22}" for c in cells).rstrip())


def places_header(nodes: Sequence[str], home: str) -> None:
    """Print the header of the table of :func:`places`."""
    names = [f"{n} (home)" if n == home else n for n in nodes]
    say(" time | " + " | ".join(f"{n:<22}" for n in names).rstrip())
    say(("------+-" + "-+-".join("-" * 22 for _ in names))[:WIDTH])


def move(seconds: float, job: str, m: Move) -> None:
    """Print a balancer move with its pause and reason, or a failed move."""
    if not m.arrived:
        say(f"{clock(seconds)} ! {job} did not go from {m.source} to {m.target}: {m.outcome}")
        paragraph(m.error or "no reason given", indent=INDENT)
        return
    say(f"{clock(seconds)} > {job} moved {m.source} -> {m.target}: it stood still for {duration(m.pause_ms)}, {size(m.size)} sent")
    paragraph(f"by the balancer, because: {m.reason}", indent=INDENT)


def duration(ms: float) -> str:
    """Format a pause in milliseconds or seconds."""
    return f"{ms:.0f} ms" if ms < 1000 else f"{ms / 1000:.1f} s"


def size(n: int) -> str:
    """Format a number of bytes in KB or MB."""
    return f"{n / 1e6:.1f} MB" if n >= 1e6 else f"{n / 1e3:.0f} KB"
