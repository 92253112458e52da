"""The permission check for a guest that comes home, before CRIU reopens its files by name as root."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePath

from mig import paths
from mig.homefs import latency
from mig.homefs.credentials import Credentials
from mig.homefs.guest import CHANGES, READS, RUNS, WRITES, is_own_file
from mig.homefs.server import HomeServer
from mig.kernel import syscalls
from mig.os_errors import shortage

_OWN = ("/dev/", "/proc/")
"""Directories that a cell provides itself, even at home.  The validation of the images has already checked files in them."""
_UNREACHABLE = (errno.ENOENT, errno.ENOTDIR, errno.EACCES)
"""The errors after which CRIU cannot open the file either."""


def refused(server: HomeServer, files: Sequence[tuple[str, int]]) -> list[str]:
    """Return the paths in ``files`` (path, access bits) that the guest neither has permission for nor already holds with that access.

    Raises the error of a shortage, which leaves the answer unknown.
    """
    if server.guest.privileged:
        return []
    wanted = [(path, needs) for path, needs in files if not path.startswith(_OWN) or (server.is_view and path.startswith(paths.SHM))]

    def as_guest() -> list[tuple[str, int]]:
        guest, closed = Credentials(server.groups, server.guest), wanted
        for uid in sorted(server.guest.uids):
            guest.become(uid, server.guest.gid)
            closed = latency.where(lambda file: not _may(server, *file), closed)
        return closed

    # use a separate thread, because dropping capabilities is irreversible
    with ThreadPoolExecutor(1, "reopen") as thread:
        closed = thread.submit(as_guest).result()
    return [path for path, needs in closed if not _held(server, path, needs)]


def _may(server: HomeServer, path: str, needs: int) -> bool:
    """Return whether the thread's credentials allow the access ``needs`` to ``path``."""
    try:
        fd = _directory_for(server, path) if needs & CHANGES else _open(server, path)
    except (OSError, ValueError) as e:
        if shortage(e):
            raise
        return False
    try:
        file = f"/proc/self/fd/{fd}"
        if needs & CHANGES and not os.access(file, os.W_OK | os.X_OK, effective_ids=True):
            return False
        if needs & RUNS and not (os.access(file, os.X_OK, effective_ids=True) or os.access(file, os.R_OK, effective_ids=True)):
            return False
        if is_own_file(fd, syscalls.setfsuid(-1)):
            return True
        mode = (os.R_OK if needs & READS else 0) | (os.W_OK if needs & WRITES else 0)
        return bool(needs & CHANGES) or os.access(file, mode, effective_ids=True)
    finally:
        os.close(fd)


def _open(server: HomeServer, path: str, flags: int = 0) -> int:
    """Open ``path`` with O_PATH.  In a view it may not contain a symbolic link, which CRIU could follow in home's own tree."""
    flags |= os.O_PATH | os.O_CLOEXEC
    return syscalls.open_below(server.root_fd, path, flags | os.O_NOFOLLOW) if server.is_view else os.open(path, flags)


def _directory_for(server: HomeServer, path: str) -> int:
    """Open the directory in which CRIU would create ``path``: its nearest existing ancestor."""
    for directory in PurePath(path).parents:
        with contextlib.suppress(FileNotFoundError):
            return _open(server, str(directory), os.O_DIRECTORY)
    raise FileNotFoundError(path)


def _held(server: HomeServer, path: str, needs: int) -> bool:
    """Return whether the guest already holds ``path`` with the access ``needs``.  True for a missing file, which nobody can open."""
    if needs & CHANGES:
        return False
    try:
        st = os.fstat(fd := _open(server, path))
    except (OSError, ValueError) as e:
        if shortage(e):
            raise
        return isinstance(e, OSError) and e.errno in _UNREACHABLE
    os.close(fd)
    known = server.access((st.st_dev, st.st_ino))
    return known is not None and not (READS if needs & RUNS else needs) & ~known
