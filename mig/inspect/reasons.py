"""Decide from a :class:`~mig.inspect.snapshot.TreeSnapshot` alone why a tree cannot move, and phrase each reason with its remedy.

The rules for each subject are in :mod:`mig.inspect.against`. ``python -m omdev.manual`` generates the manual's list from their kinds,
and a test compares the two.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator

from mig.inspect.against import devices, files, ipc, locks, memory, objects, pipes, processes, sandboxes, sessions, sockets, terminals
from mig.inspect.against.obstacle import Kind, Obstacle, who
from mig.inspect.snapshot import Member, OpenFile, TreeSnapshot

SUBJECTS: dict[str, dict[str, Kind]] = {
    "Processes": processes.KINDS | sessions.KINDS, "Sandboxes": sandboxes.KINDS, "Terminals": terminals.KINDS, "Files": files.KINDS,
    "Device numbers": devices.KINDS,
    "Locks": locks.KINDS, "Pipes": pipes.KINDS, "Sockets": sockets.KINDS, "Other kernel objects": objects.KINDS, "Memory": memory.KINDS,
    "System V and POSIX IPC": ipc.KINDS,
}  # fmt: skip
KINDS: dict[str, Kind] = {key: kind for kinds in SUBJECTS.values() for key, kind in kinds.items()}


def cannot_move(scene: TreeSnapshot) -> list[str]:
    """Return a message for every reason why the tree cannot move; empty if it can."""
    return sentences(obstacles(scene))


def sentences(found: Iterable[Obstacle]) -> list[str]:
    """Return a message for each of these obstacles. Those that differ only in the descriptor get one together."""
    grouped: dict[Obstacle, list[int]] = {}
    for o in found:
        key = Obstacle(o.kind, o.member, o.what, o.other)
        grouped.setdefault(key, [])
        if o.fd >= 0 and o.fd not in grouped[key]:
            grouped[key].append(o.fd)
    return [sentence(o, fds) for o, fds in grouped.items()]


def sentence(o: Obstacle, fds: list[int]) -> str:
    """Format the message for an obstacle that applies to the descriptors ``fds``, or to a mapping if there are none."""
    kind = KINDS[o.kind]
    if not fds:
        fd = "mapped into its memory"
    elif len(fds) == 1:
        fd = f"descriptor {fds[0]}"
    else:
        shown = ", ".join(map(str, fds[:8]))
        fd = f"descriptors {shown}{' …' if len(fds) > 8 else ''}"
    message = kind.says.format(who=who(o.member), what=o.what, other=o.other, fd=fd)
    return f"{message}: {kind.remedy.format(pid=o.member.pid)}"


def obstacles(scene: TreeSnapshot) -> Iterator[Obstacle]:
    """Yield every obstacle in the tree, one per process and descriptor. If it has deputies, yield only those.

    What a deputy shares with the tree is its agent's too, and would seem to be an obstacle of its own.
    """
    if deputies := [Obstacle("deputy", m) for m in scene.members if m.role == "deputy"]:
        yield from deputies
        return
    for m in scene.members:
        if m.pid == scene.asker:
            yield Obstacle("asker", m)
            continue
        about_process = list(processes.process(scene, m))
        yield from about_process
        if any(o.kind in ("kernel-thread", "init") for o in about_process):
            return  # whatever hangs below it does not matter
        yield from terminals.controlling(scene, m)
        yield from ipc.objects(scene, m)
        yield from files.of_process(scene, m)
        yield from memory.of_process(m)
        for f in m.files:
            yield from files.deleted(m, f)
            yield from of_descriptor(scene, m, f)
        for v in m.mappings:
            yield from memory.mapped(scene, m, v)
    yield from sessions.obstacles(scene.members, scene.orphans)


def of_descriptor(scene: TreeSnapshot, m: Member, f: OpenFile) -> Iterator[Obstacle]:
    """Yield the obstacles that one descriptor presents."""
    if f.flags & os.O_PATH and f.target.startswith(("pipe:", "socket:", "anon_inode:", "/memfd:")):
        yield Obstacle("path-descriptor", m, f.target, fd=f.fd)
    elif f.socket is not None:
        yield from sockets.opened(scene, m, f)
    elif f.target.startswith("pipe:"):
        yield from pipes.pipe(scene, m, f)
    elif f.target.startswith("anon_inode:"):
        yield from objects.opened(scene, m, f)
    elif stat.S_ISCHR(f.mode) and terminals.is_terminal(f.rdev):
        yield from terminals.opened(scene, m, f)
    elif stat.S_ISCHR(f.mode) or stat.S_ISBLK(f.mode):
        yield from files.device(m, f)
    elif stat.S_ISFIFO(f.mode):
        yield from pipes.fifo(scene, m, f)
    elif f.target.startswith("/memfd:") or f.filesystem == memory.SECRETMEM:
        yield from memory.memfd(scene, m, f)
    elif f.filesystem == ipc.MQUEUE:
        yield from ipc.queue(m, f)
    else:
        yield from files.opened(scene, m, f)
        yield from locks.opened(m, f)
        yield from memory.direct_io(m, f)
