"""Give each file one path in the undo log, although bind mounts may show it under several.

A rollback follows the guest's changes in one tree of names.  It would take a change under a second path for another process's.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import stat
from collections.abc import Callable
from pathlib import Path

from mig.homefs.bind_mounts import mount_id
from mig.homefs.undo.rollback import rights
from mig.kernel import syscalls
from mig.sandbox import mount_table

_parse = functools.lru_cache(maxsize=1)(mount_table.parse)


class CanonicalPaths:
    """The choice of a path for each logged file: that on the first mount which the guest has written through and which shows the file.

    So a guest that uses one mount keeps its own paths, which another node or the next boot may need.
    """

    def __init__(self) -> None:
        self._mounts: dict[int, list[int]] = {}
        """The mount IDs of each device, in the order of their first use."""

    def choose(self, fd: int, st: os.stat_result, path: bytes) -> bytes:
        """Return the path to log for the file ``fd``, which is open at ``path`` on a writable mount.  Raises ``OSError``."""
        used, own = self._mounts.setdefault(st.st_dev, []), mount_id(fd)
        if used and used[0] == own:
            return path
        paths = {own: path} | _writable_paths(fd)
        if not stat.S_ISDIR(st.st_mode):  # a rename or removal affects only the real name of a file that is itself mounted
            points = {os.fsencode(m.where) for m in _table() if m.id in paths}
            paths = {mount: its for mount, its in paths.items() if its not in points}
        if not paths:
            return path
        if (chosen := next(mount for mount in (*used, *paths) if mount in paths)) not in used:
            used.append(chosen)
        return paths[chosen]


def on_one_mount(call: Callable[[int, int], None], first: int, second: int) -> None:
    """Apply ``call``, a rename or link, to two descriptors.  After EXDEV, repeat it on a writable mount that shows both files."""
    try:
        return call(first, second)
    except OSError as e:
        if e.errno != errno.EXDEV or os.stat(first).st_dev != os.stat(second).st_dev:
            raise
        firsts, seconds = _writable_paths(first), _writable_paths(second)
        if (mount := min(firsts.keys() & seconds.keys(), default=None)) is None:
            raise
    with contextlib.ExitStack() as held:
        call(_reopen(first, firsts[mount], held), _reopen(second, seconds[mount], held))


def _table() -> list[mount_table.Mount]:
    return _parse(Path("/proc/self/mountinfo").read_bytes())  # not polled: no event reports the rename of a mounted directory


def _writable_paths(fd: int) -> dict[int, bytes]:
    """Return the path of the directory entry ``fd`` on each writable mount that shows it, by mount ID."""
    table, mount, paths = _table(), mount_id(fd), dict[int, bytes]()
    if (own := next((m for m in table if m.id == mount), None)) is None:  # it is detached, or of another namespace
        return paths
    source = _rebased(os.readlink(f"/proc/self/fd/{fd}"), own.where, own.source)
    for m in table:
        if m.device == own.device and "ro" not in m.options and mount_table.is_below(source, m.source):
            path = os.fsencode(_rebased(source, m.source, m.where))
            with contextlib.suppress(OSError), contextlib.ExitStack() as held:  # another mount covers it
                if mount_id(_reopen(fd, path, held)) == m.id:
                    paths[m.id] = path
    return paths


def _rebased(path: str, old: str, new: str) -> str:
    return os.path.normpath(new.rstrip("/") + mount_table.relative(path, old))


def _reopen(fd: int, path: bytes, held: contextlib.ExitStack) -> int:
    """Open ``path`` with O_PATH.  Raises ``OSError`` unless it is the file ``fd`` with the same owner, which a mount may map."""
    held.callback(os.close, other := rights.reading(lambda: syscalls.open_directly(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)))
    if len({(st.st_dev, st.st_ino, st.st_uid, st.st_gid) for st in (os.stat(fd), os.stat(other))}) > 1:
        raise OSError(errno.ESTALE, "the path leads to another file", path)
    return other
