"""Objects of System V and POSIX that the machine knows by a number or name."""

from __future__ import annotations

from collections.abc import Iterator

from mig.inspect.against.obstacle import Kind, Obstacle
from mig.inspect.snapshot import Member, OpenFile, Scene

MQUEUE = 0x19800202
"""The file system that message queues lie in (statfs(2), f_type)."""

KINDS = {
    "sysv-object": Kind(
        "{who} uses the System V {what} of this machine",
        "run it at home; one that nobody needs any more is removed by ipcrm",
        "Every process of this machine can find such an object by its number; on another node it does not exist.",
    ),
    "message-queue": Kind(
        "{who} uses the POSIX message queue {what} ({fd})",
        "let the program close it, or run it at home",
        "Every process of this machine can find such a queue by its name; on another node it does not exist.",
    ),
}


def objects(scene: Scene, m: Member) -> Iterator[Obstacle]:
    """What has no descriptor."""
    for what in scene.sysv.get(m.pid, ()):
        if what not in {f"shared memory {number}" for number in scene.attached}:  # that has a sentence of its own
            yield Obstacle("sysv-object", m, what)


def queue(m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """A message queue with a descriptor."""
    yield Obstacle("message-queue", m, f.target.removesuffix(" (deleted)"), fd=f.fd)
