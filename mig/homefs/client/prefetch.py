"""Prefetch a guest's files into the caches of its next host before it arrives.

Otherwise the guest would fault in its program and libraries piece by piece, and CRIU would look up each path component at home while the
guest is frozen.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
from collections.abc import Iterable

from mig.kernel import pagemap, procfs, syscalls

WINDOW = 128 << 10
"""Bytes of one readahead request.  Ranges that are closer than this are merged."""
MOST = 32 << 20
"""Maximum bytes to prefetch in total.  Larger mappings are skipped, because their next accesses are unpredictable."""

NAMES = 1000
"""Maximum number of paths to look up in advance."""
_OWN = ("/dev/", "/proc/", "/.cell/", "/memfd:", "/SYSV", "/[aio] ")
"""Path prefixes that a cell does not get from home."""

Pieces = list[tuple[str, list[tuple[int, int]]]]
"""Paths, each with the (start, end) byte ranges to prefetch."""


def used(pids: Iterable[int]) -> Pieces:
    """Return the ranges of mapped files that are present in the page tables of these processes."""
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
    """Return the paths of home's files that these processes have open, or use as working directory, root or program."""
    found: dict[str, None] = {}
    for pid, its in targets.items():
        found |= dict.fromkeys(its.values())
        for name in ("cwd", "root", "exe"):
            with contextlib.suppress(OSError):  # it has ended
                found[os.readlink(f"/proc/{pid}/{name}")] = None
    return [name for name in found if is_homes(name)]


def is_homes(name: str) -> bool:
    """Return whether a cell on another machine gets the path ``name`` from home."""
    return name.startswith("/dev/shm/") or (name.startswith("/") and not name.startswith(_OWN))


def look_up(root: str, names: Iterable[str]) -> list[str]:
    """Look up ``names`` below ``root`` to fill the dentry cache.  Returns those that failed with ESTALE, and ignores other errors."""
    stale = []
    with contextlib.suppress(OSError):
        top = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            for name in itertools.islice(names, NAMES):
                try:
                    os.close(syscalls.open_in_root(top, name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
                except (OSError, ValueError) as e:
                    if isinstance(e, OSError) and e.errno == errno.ESTALE:
                        stale.append(name)
        finally:
            os.close(top)
    return stale


def read(root: str, pieces: Pieces) -> None:
    """Start readahead of ``pieces`` in the files below ``root``.  Errors are ignored: the guest reads those files on demand."""
    with contextlib.suppress(OSError):
        top = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            for path, ranges in pieces:
                with contextlib.suppress(OSError):
                    fd = syscalls.open_in_root(top, path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
                    try:
                        windows = (at for a, b in ranges for at in range(a, b, WINDOW))
                        for at in itertools.islice(windows, 2 * MOST // WINDOW):  # bounded, because the ranges come from another machine
                            os.posix_fadvise(fd, at, WINDOW, os.POSIX_FADV_WILLNEED)
                    finally:
                        os.close(fd)
        finally:
            os.close(top)
