"""File tests and listings that decide about a job's stored state.

``Path.exists``, ``is_file`` and ``glob`` ignore every error. A failing disk or a lack of descriptors would then look like a missing undo
log, or an empty journal.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import stat
from pathlib import Path

_ABSENT = errno.ENOENT, errno.ENOTDIR, errno.ELOOP


def exists(path: Path) -> bool:
    """Return whether ``path`` leads to a file of any type. Raises ``OSError`` if that cannot be determined."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether ``path`` leads to a regular file. Raises ``OSError`` if that cannot be determined."""
    return stat.S_ISREG(_mode(path) or 0)


def glob(directory: Path, pattern: str) -> list[Path]:
    """Return the entries that match ``pattern``; none if ``directory`` is missing or closed to the caller. Raises ``OSError``."""
    try:
        return [directory / name for name in fnmatch.filter(os.listdir(directory), pattern)]
    except OSError as e:
        if e.errno in (*_ABSENT, errno.EACCES):
            return []
        raise


def files_below(directory: Path) -> list[Path]:
    """Return the regular files in ``directory`` and its subdirectories. Raises ``OSError``."""
    found = []
    for path in glob(directory, "*"):
        if is_file(path):
            found.append(path)
        elif not stat.S_ISLNK(_mode(path, follow=False) or 0):
            found += files_below(path)
    return found


def _mode(path: Path, *, follow: bool = True) -> int | None:
    try:
        return os.stat(path, follow_symlinks=follow).st_mode
    except OSError as e:
        if e.errno in _ABSENT:
            return None
        raise
