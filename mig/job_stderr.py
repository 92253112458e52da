"""Write warnings to the standard error of a user's process, without ever waiting for its reader."""

from __future__ import annotations

import logging
import os
import select
import stat
from collections.abc import Iterable

from mig.kernel import libc
from mig.kernel.fullio import write_all

log = logging.getLogger(__name__)


def warn(pid: int, what: str, lines: Iterable[str], *, fd: int = 2, into_files: bool = True) -> None:
    """Write ``lines``, each prefixed with the job's name ``what``, to the descriptor ``fd`` of the process ``pid`` if it has room.

    ``into_files`` must be false while a checkpoint remains: the undo would take our write to a regular file for another program's.
    """
    if not (text := "".join(f"mosrun: {what}: {line}\n" for line in lines)):
        return
    try:
        ours = libc.pidfd_getfd(pid, fd)
        try:
            writable = select.poll()
            writable.register(ours, select.POLLOUT)
            if (into_files or not stat.S_ISREG(os.fstat(ours).st_mode)) and writable.poll(0):
                write_all(ours, text.encode(errors="replace")[: select.PIPE_BUF])
        finally:
            os.close(ours)
    except OSError as e:  # the process has no standard error; the events carry the same text
        log.info("nothing can be printed on the standard error of %s: %s", what, e)
