"""Look at temporary files with the calling thread's credentials, also below its own directories whose mode denies that."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator

from mig.homefs.undo.rollback.rights import located, permitted

_UNREACHABLE = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENAMETOOLONG, errno.ELOOP)


def lstat(path: bytes) -> os.stat_result | None:
    """Return the attributes of ``path``, or None if it cannot be reached."""
    with _if_reachable(), located(path) as fd:
        return os.stat(fd)
    return None


def scandir(directory: bytes) -> Iterator[tuple[bytes, os.DirEntry[bytes]]]:
    """Yield the path and the entry of each name in ``directory``; nothing if it cannot be listed."""
    with _if_reachable(), located(directory) as fd:
        with permitted((fd, os.R_OK)):
            names = os.scandir(b"/proc/self/fd/%d" % fd)
        with names:
            yield from ((os.path.join(directory, name.name), name) for name in names)


@contextlib.contextmanager
def _if_reachable() -> Iterator[None]:
    try:
        yield
    except OSError as e:
        if e.errno not in _UNREACHABLE:
            raise
