"""Find the terminals of a tree whose masters are outside it. The home agent and the keeper relay these over the network."""

from __future__ import annotations

import fcntl
import os
import termios
from collections.abc import Iterator, Sequence

from mig.inspect.against.terminals import served_inside
from mig.inspect.snapshot import TreeSnapshot
from mig.kernel.tty_devices import DEV_PTMX, pts_index
from mig.model import External

CONTROLLING = "tty"
"""The external key of the root's controlling terminal. Other terminals have this key plus their number."""


def key(index: int, tty_nr: int) -> str:
    """Return the external key of pty ``index`` for a tree whose root has the controlling terminal ``tty_nr``."""
    return CONTROLLING if index == pts_index(tty_nr) else f"{CONTROLLING}:{index}"


def count(scene: TreeSnapshot) -> int:
    """Return an upper bound on the tree's open descriptions of pty slaves and masters, including hung-up ones."""
    return sum(f.rdev == DEV_PTMX or pts_index(f.rdev) >= 0 for m in scene.members for f in m.files)


def outer_terminals(scene: TreeSnapshot, outer: Sequence[int], known: dict[str, int], free_id: int) -> Iterator[External]:
    """Yield an external for each terminal whose master is outside the tree, starting with the root's controlling terminal.

    ``outer`` has the members' PIDs in our namespace. ``known`` has existing IDs by key; new ones are numbered from ``free_id``.
    """
    holders: dict[int, list[list[int]]] = {}
    paths: dict[int, list[str]] = {}
    if (own := pts_index(scene.root.tty_nr)) >= 0 and not served_inside(scene, own):
        holders[own], paths[own] = [], [f"/proc/{outer[0]}/root/dev/pts/{own}" if scene.guest else f"/dev/pts/{own}"]
    for m, p in zip(scene.members, outer, strict=True):
        for f in m.files:
            n = pts_index(f.terminal)
            if f.rdev != DEV_PTMX and n >= 0 and not served_inside(scene, n):
                holders.setdefault(n, []).append([m.pid, f.fd])
                if f.rdev == f.terminal:
                    paths.setdefault(n, []).insert(0, f"/proc/{p}/fd/{f.fd}")
    for n, held in holders.items():
        if (settings := _settings(n, paths.get(n, [f"/dev/pts/{n}"]))) is not None:
            name = key(n, scene.root.tty_nr)
            number = known.get(name, free_id)
            free_id += number == free_id
            yield External(number, "tty", name, "rw", held, index=n, termios=settings[0], winsize=settings[1])


def _settings(index: int, paths: list[str]) -> tuple[list[object], bytes] | None:
    """Return a pty's termios modes and window size, or None if it is hung up or belongs to another devpts instance."""
    for path in paths:
        try:
            # a new description: O_NONBLOCK on it does not reach the guest's own
            fd = os.open(path, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK)
        except OSError:
            continue
        try:
            if pts_index(os.fstat(fd).st_rdev) == index:
                return termios.tcgetattr(fd), fcntl.ioctl(fd, termios.TIOCGWINSZ, bytes(8))
        except (OSError, termios.error):
            continue  # hung up
        finally:
            os.close(fd)
    return None
