"""What a guest will want of home's files is known to its next host's kernel before it comes.

After its arrival it would wait for each piece of its program and its libraries when it first gets there.  And while it stands still CRIU
opens all its files by their names there, of which each part would be a question to home.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterable

from mig.kernel import pagemap, procfs, syscalls

WINDOW = 128 << 10
"""Bytes that the kernel reads at a time; pieces that are nearer to each other are one."""
MOST = 32 << 20
"""Bytes of one file, and of all together: of what is larger the guest may use anything next."""

NAMES = 1000
"""Files that are looked up; CRIU asks for more by itself."""
_OWN = ("/dev/", "/proc/", "/.cell/", "/memfd:", "/SYSV")
"""What a cell does not have from home."""

Pieces = list[tuple[str, list[tuple[int, int]]]]
"""Path, and the beginning and end of each piece."""


def used(pids: Iterable[int]) -> Pieces:
    """Of the files that these processes have mapped, what is in their page tables."""
    found: dict[str, list[tuple[int, int]]] = {}
    for pid in pids:
        with contextlib.suppress(OSError):  # it has ended
            pages = os.open(f"/proc/{pid}/pagemap", os.O_RDONLY | os.O_CLOEXEC)
            try:
                for m in procfs.maps(pid):
                    if m.ino and m.path.startswith("/") and m.size <= MOST:
                        away = m.offset - m.start
                        found.setdefault(m.path, []).extend((a + away, b + away) for a, b in pagemap.populated(pages, m.start, m.end))
            finally:
                os.close(pages)
    out, room = [], MOST
    for path, ranges in found.items():
        pieces = _joined(ranges)
        room -= sum(b - a for a, b in pieces)
        if room < 0:
            break
        out.append((path, pieces))
    return out


def _joined(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    out: list[tuple[int, int]] = []
    for a, b in sorted(ranges):
        if out and a - out[-1][1] < WINDOW:
            out[-1] = out[-1][0], max(out[-1][1], b)
        else:
            out.append((a, b))
    return out


def opened(targets: procfs.Targets) -> list[str]:
    """The names of home's files that these processes have open, or where they stand."""
    found: dict[str, None] = {}
    for pid, its in targets.items():
        found |= dict.fromkeys(its.values())
        for name in ("cwd", "root", "exe"):
            with contextlib.suppress(OSError):  # it has ended
                found[os.readlink(f"/proc/{pid}/{name}")] = None
    return [name for name in found if is_homes(name)]


def is_homes(name: str) -> bool:
    """Whether a cell on another node has from home what has this name."""
    return name.startswith("/dev/shm/") or (name.startswith("/") and not name.startswith(_OWN))


def look_up(root: str, names: Iterable[str]) -> None:
    """Have this kernel ask home where these names lead, in the tree below ``root``; whatever is wrong with one, CRIU will say it."""
    with contextlib.suppress(OSError):
        top = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            for name in itertools.islice(names, NAMES):
                with contextlib.suppress(OSError, ValueError):
                    os.close(syscalls.open_in_root(top, name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
        finally:
            os.close(top)


def read(root: str, pieces: Pieces) -> None:
    """Have this kernel read them from the files below ``root``; what cannot be read, the guest will ask for itself."""
    with contextlib.suppress(OSError):
        top = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            for path, ranges in pieces:
                with contextlib.suppress(OSError):
                    fd = syscalls.open_in_root(top, path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
                    try:
                        windows = (at for a, b in ranges for at in range(a, b, WINDOW))
                        for at in itertools.islice(windows, 2 * MOST // WINDOW):  # another node says what it wants
                            os.posix_fadvise(fd, at, WINDOW, os.POSIX_FADV_WILLNEED)
                    finally:
                        os.close(fd)
        finally:
            os.close(top)
