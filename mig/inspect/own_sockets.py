"""Record that a tree's named Unix sockets are used only by its own processes, so that they can move with it.

This cannot be detected, so the user declares it (``mosrun -S``, ``migrate --own-sockets``). A file in the run-time directory keeps the
declaration for every helper that inspects the process. The sockets of Python's multiprocessing are recognized by name.
"""

from __future__ import annotations

import contextlib
import os
import re

from mig import paths
from mig.kernel import procfs

KNOWN = re.compile(r"/pymp-[^/]+/(listener|sock)-[^/]+$")
"""Sockets of Python's multiprocessing (forkserver, managers, listeners), in a directory that only their own user can enter.

Current releases name them ``sock-``.
"""


def declare(pid: int) -> None:
    """Declare the named sockets of ``pid`` and its descendants private to that tree. Raises ``ProcessLookupError``."""
    start = procfs.stat(pid).start
    paths.OWN_SOCKETS.mkdir(mode=0o755, parents=True, exist_ok=True)
    for name in os.listdir(paths.OWN_SOCKETS):
        if not declared(int(name)):
            with contextlib.suppress(FileNotFoundError):
                (paths.OWN_SOCKETS / name).unlink()
    new = paths.OWN_SOCKETS / f"{pid}"
    new.write_text(str(start))


def declared(pid: int) -> bool:
    """Return whether :func:`declare` was called for the process that has this PID now."""
    try:
        return (paths.OWN_SOCKETS / f"{pid}").read_text() == str(procfs.stat(pid).start)
    except (FileNotFoundError, ProcessLookupError):
        return False
