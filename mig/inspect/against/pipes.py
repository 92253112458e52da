"""Obstacles to a move among pipes and FIFOs."""

from __future__ import annotations

import os
from collections.abc import Iterator

from mig.inspect.against.obstacle import Kind, Obstacle, named
from mig.inspect.snapshot import Member, OpenFile, TreeSnapshot
from mig.model import twin_key

KINDS = {
    "fifo": Kind(
        "{who} uses the named pipe {what} ({fd}) together with {other}, which would stay",
        "use an ordinary pipe, or move both together as one tree",
        "A named pipe works only inside one machine.",
    ),
    "two-way-pipe": Kind(
        "{who} both reads and writes {what} ({fd}), which {other} uses too, as a job server does",
        "move the parent of both as one tree, or run it at home",
        "A pipe that follows a guest carries data in one direction.",
    ),
    "packet-pipe": Kind(
        "{who} has {what} open in packets ({fd}, O_DIRECT)",
        "run it at home",
        "CRIU would merge the unread packets into one stream.",
    ),
}


def pipe(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for an anonymous pipe that is in packet mode, or is used in both directions and shared outside the tree."""
    yield from _in_packets(m, f)
    others = scene.held.get(f.target)
    if others and f.target not in scene.known_pipes and pipe_direction(scene, f.target) == "rw" and not is_two_way(scene, f.target):
        yield Obstacle("two-way-pipe", m, f.target, named(others), f.fd)


def fifo(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for a named pipe that is in packet mode, or is open in a process outside the tree."""
    yield from _in_packets(m, f)
    # a file server has an O_PATH descriptor of each name that a host knows, which can neither read nor write
    if others := [h for h in scene.held.get(f.target, ()) if h.access]:
        yield Obstacle("fifo", m, f.target, named(others), f.fd)


def _in_packets(m: Member, f: OpenFile) -> Iterator[Obstacle]:
    if f.flags & os.O_DIRECT:
        yield Obstacle("packet-pipe", m, f.target, fd=f.fd)


def is_two_way(scene: TreeSnapshot, target: str) -> bool:
    """Return whether the two ends of a pipe are separate externals, as those of a pool's queue are."""
    if scene.guest:
        return twin_key(target) in scene.known_pipes
    return bool(scene.semaphores) and target in scene.held and scene.access[target] == {os.O_RDONLY, os.O_WRONLY}


def pipe_direction(scene: TreeSnapshot, target: str) -> str:
    """Return how the tree as a whole uses a pipe: ``r``, ``w`` or ``rw``."""
    access = scene.access.get(target, set())
    if access == {os.O_RDONLY}:
        return "r"
    return "w" if access == {os.O_WRONLY} else "rw"
