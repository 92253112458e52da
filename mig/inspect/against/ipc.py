"""Obstacles to a move among System V and POSIX IPC objects, whose IDs and names are local to one machine."""

from __future__ import annotations

from collections.abc import Iterator

from mig.inspect.against.obstacle import Kind, Obstacle
from mig.inspect.snapshot import Member, OpenFile, TreeSnapshot

MQUEUE = 0x19800202
"""The statfs(2) f_type of the message queue file system."""

KINDS = {
    "sysv-object": Kind(
        "{who} uses the System V {what} of this machine",
        "run it at home; ipcrm removes an object that is no longer needed",
        "Every process of this machine can find such an object by its number; on another node it does not exist.",
    ),
    "message-queue": Kind(
        "{who} uses the POSIX message queue {what} ({fd})",
        "let the program close it, or run it at home",
        "Every process of this machine can find such a queue by its name; on another node it does not exist.",
    ),
}


def objects(scene: TreeSnapshot, m: Member) -> Iterator[Obstacle]:
    """Yield an obstacle for each System V object that the process has created or used."""
    for what in scene.sysv.get(m.pid, ()):
        if what not in {f"shared memory {number}" for number in scene.attached}:  # that has a sentence of its own
            yield Obstacle("sysv-object", m, what)


def queue(m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield the obstacle for an open POSIX message queue."""
    yield Obstacle("message-queue", m, f.target.removesuffix(" (deleted)"), fd=f.fd)
