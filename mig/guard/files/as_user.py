"""Access home's files with the credentials of a job's user, because requests come from a node whose root is not trusted."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from mig.checkpoints.disk import CheckpointDir
from mig.checkpoints.home_files import user_of
from mig.guard.files.table import Key
from mig.homefs.undo.rollback.rights import acting_as
from mig.kernel import syscalls
from mig.os_errors import suppress_unless_shortage


def as_user[T](kept: str, what: Callable[[], T]) -> T:
    """Call ``what`` with the file permissions of the user whose checkpoints are in ``kept``."""
    with acting_as(user_of(CheckpointDir(Path(kept)))):
        return what()


def readable(kept: str, files: Iterable[tuple[Key, bytes]]) -> set[Key]:
    """Return the keys of those ``files`` (key, path) that the job's user may read by that path."""
    return as_user(kept, lambda: {key for key, path in files if _is_readable(key, path)})


def _is_readable(key: Key, path: bytes) -> bool:
    with suppress_unless_shortage(), contextlib.ExitStack() as held:
        held.callback(os.close, fd := os.open(path, os.O_PATH | os.O_CLOEXEC))
        syscalls.access(f"/proc/self/fd/{fd}", os.R_OK)
        return ((st := os.stat(fd)).st_dev, st.st_ino) == key  # the user may have put another file in its place
    return False
