"""Obstacles to a move among file locks: leases and locked directories."""

from __future__ import annotations

from collections.abc import Iterator

from mig.inspect.against.obstacle import Kind, Obstacle
from mig.inspect.snapshot import Member, OpenFile

KINDS = {
    "lease": Kind(
        "{who} has a lease on {what} ({fd})",
        "let the program give it up (fcntl F_SETLEASE with F_UNLCK, or close the file), or run it at home",
        "The kernel notifies the holder of a lease before others open the file, which works only on the file's own machine.",
    ),
    "locked-directory": Kind(
        "{who} has locked the directory {what} ({fd})",
        "lock a file in it instead, or run it at home",
        "A host's kernel forwards locks on files to home, but not locks on directories: others at home could take this one meanwhile.",
    ),
}


def opened(m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield an obstacle for a file with a lease or a directory with a lock."""
    if f.locked:
        yield Obstacle("locked-directory", m, f.target, fd=f.fd)
    if f.lease:
        yield Obstacle("lease", m, f.target, fd=f.fd)
