"""Decides whether a subtree of a guest can be split off, and what must then connect it to the rest. No I/O."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Collection, Iterator, Sequence
from dataclasses import field
from enum import Enum, auto

from mig.inspect.outside_holders import has_shared_state
from mig.inspect.snapshot import Member, OpenFile
from mig.kernel.tty_devices import DEV_PTMX, pts_index
from mig.records import record

MAX_PIPES = 32
"""How many pipes a reverse deputy can relay."""


class Route(Enum):
    """Where a pipe of the subtree leads."""

    HOME = auto()  # an output that the guest shares with home
    ENDED = auto()  # an input that is empty and has no writer
    FROM_REST = auto()
    TO_REST = auto()
    TO_REST_WITH_OTHERS = auto()  # the rest of the guest writes to it too


@record(frozen=True)
class Scene:
    """A guest as a split sees it. PIDs are the guest's own, and ``inside`` starts with the subtree's root.

    * ``same``: the subtree's (pid, fd) pairs whose open file description the rest has too.
    * ``bound``: those whose offset is kept at home already.
    * ``externals``: the link targets of what the keeper proxies. ``terminals``: N of each proxied /dev/pts/N.
    * ``ended``: the pipes that are empty and have no writer. ``locked``: the inodes on which the guest holds locks.
    """

    inside: Sequence[Member]
    rest: Sequence[Member]
    same: Collection[tuple[int, int]] = ()
    bound: Collection[tuple[int, int]] = ()
    externals: Collection[str] = ()
    terminals: Collection[int] = ()
    ended: Collection[str] = ()
    locked: Collection[int] = ()


@record()
class Cut:
    """What crosses the border between a subtree and the rest of its guest."""

    pipes: dict[str, Route] = field(default_factory=dict)
    relayed: dict[str, int] = field(default_factory=dict)
    """The root's descriptor of each pipe that leads to the rest."""
    files: list[tuple[int, int]] = field(default_factory=list)
    """The (pid, fd) pairs whose file offset is shared with others."""
    reasons: list[str] = field(default_factory=list)


def plan(scene: Scene, planned: Collection[str] = ()) -> Cut:
    """Return the cut around ``scene.inside``. The pipes ``planned`` count as crossing it, even if the rest has closed them meanwhile."""
    cut = Cut()
    for m in scene.inside:
        found = list(_memory(scene, m))
        if m.tty_nr and pts_index(m.tty_nr) not in {*scene.terminals, *_served(scene.inside)}:
            found.append("has a terminal that another process of the guest serves")
        for f in m.files:
            if f.target.startswith("pipe:"):
                found += _pipe(scene, cut, f, planned)
            elif has_shared_state(f) and f.nlink and ((m.pid, f.fd) in scene.same or (m.pid, f.fd) in scene.bound):
                found += _shared_file(scene, cut, m, f)
            else:
                found += _other(scene, m, f)
            if stat.S_ISREG(f.mode) and f.ino in scene.locked:
                found.append(f"has {f.target} open, on which the guest holds a lock")
        cut.reasons += [f"{m.comm} ({m.pid}) {what}" for what in dict.fromkeys(found)]
    for m in scene.rest:
        if any(f.socket and f.socket.family == socket.AF_UNIX and f.socket.bound and not f.socket.peer for f in m.files):
            cut.reasons.append(f"{m.comm} ({m.pid}) serves a unix socket that only the processes of its cell can reach")
    if len(cut.pipes) > MAX_PIPES:
        cut.reasons.append(f"it shares more than {MAX_PIPES} pipes with other processes")
    return cut


def _modes(members: Sequence[Member], target: str) -> set[int]:
    return {f.flags & os.O_ACCMODE for m in members for f in m.files if f.target == target}


def _served(members: Sequence[Member]) -> set[int]:
    return {f.tty_index for m in members for f in m.files if f.rdev == DEV_PTMX}


def _pipe(scene: Scene, cut: Cut, f: OpenFile, planned: Collection[str]) -> Iterator[str]:
    ours, theirs = _modes(scene.inside, f.target), _modes(scene.rest, f.target)
    is_external = f.target in scene.externals
    if not (theirs or is_external or f.target in planned):
        return
    if ours == {os.O_WRONLY}:
        route = Route.HOME if is_external else Route.TO_REST if theirs <= {os.O_RDONLY} else Route.TO_REST_WITH_OTHERS
    elif ours != {os.O_RDONLY}:
        yield f"both reads and writes {f.target} (descriptor {f.fd}), which the rest of the guest uses too, as a job server does"
        return
    elif f.target in scene.ended:
        route = Route.ENDED
    elif is_external or theirs - {os.O_WRONLY}:
        source = "comes from home" if is_external else "the rest of the guest can read too"
        yield f"can read {f.target} (descriptor {f.fd}), which {source}; if it needs no input, start it with {f.fd or ''}</dev/null"
        return
    else:
        route = Route.FROM_REST
    cut.pipes[f.target] = route
    if route not in (Route.HOME, Route.ENDED):
        if (fd := next((g.fd for g in scene.inside[0].files if g.target == f.target), None)) is None:
            yield f"shares {f.target} (descriptor {f.fd}) with the rest of the guest, but not with process {scene.inside[0].pid}"
        else:
            cut.relayed[f.target] = fd


def _shared_file(scene: Scene, cut: Cut, m: Member, f: OpenFile) -> Iterator[str]:
    is_output = f.flags & os.O_ACCMODE == os.O_WRONLY or f.flags & os.O_APPEND
    if (m.pid, f.fd) in scene.bound or (is_output and not f.target.startswith(("/proc/", "/sys/"))):
        cut.files.append((m.pid, f.fd))
    else:
        yield f"reads {f.target} (descriptor {f.fd}) at a file position that it shares with the rest of the guest"


def _other(scene: Scene, m: Member, f: OpenFile) -> Iterator[str]:
    is_same, is_open_outside = (m.pid, f.fd) in scene.same, bool(_modes(scene.rest, f.target))
    if f.socket is not None:
        has_peer_inside = f.socket.family == socket.AF_UNIX and _modes(scene.inside, f"socket:[{f.socket.peer}]")
        if not f.socket.is_spent and (not has_peer_inside or f.socket.bound or is_open_outside):
            yield f"has a socket (descriptor {f.fd}) whose peer is not one of its own processes"
    elif f.rdev == DEV_PTMX and stat.S_ISCHR(f.mode):
        if is_same or _modes(scene.rest, f"/dev/pts/{f.tty_index}"):
            yield f"serves a terminal (descriptor {f.fd}) that the rest of the guest uses"
    elif f.terminal:
        if pts_index(f.terminal) not in {*scene.terminals, *_served(scene.inside)}:
            yield "has a terminal that another process of the guest serves"
    elif stat.S_ISFIFO(f.mode):
        yield f"has the named pipe {f.target} open (descriptor {f.fd})"
    elif f.target.startswith(("anon_inode:", "/memfd:")):
        if is_same or (f.target.startswith("/memfd:") and any(g.place == f.place for o in scene.rest for g in o.files)):
            yield f"shares {f.target} (descriptor {f.fd}) with the rest of the guest"
    elif stat.S_ISREG(f.mode) and not f.nlink:
        yield f"has a deleted file open: {f.target} (descriptor {f.fd})"


def _memory(scene: Scene, m: Member) -> Iterator[str]:
    mapped = [v for o in scene.rest for v in o.mappings if v.shared]
    opened = {f.place for o in scene.rest for f in o.files if stat.S_ISREG(f.mode) and not f.nlink}
    for v in m.mappings:
        twins = [w for w in mapped if (w.dev, w.ino) == (v.dev, v.ino)]
        is_unnamed = v.path.endswith(" (deleted)")
        if v.shared and (any(is_unnamed or v.writable or w.writable for w in twins) or (v.dev, v.ino) in opened):
            yield f"shares memory ({v.path}) with the rest of the guest"
    for f in m.files:
        if stat.S_ISREG(f.mode) and not f.nlink and any((w.dev, w.ino) == f.place for w in mapped):
            yield f"shares memory ({f.target}) with the rest of the guest"
