"""The message for a user whose job could not start on its node. It appears only in the foreground of a terminal.

After a start by exec, ``mosrun`` prints it. In a start by a dump that program is gone, so omdiscd writes to the terminal.
"""

from __future__ import annotations

import contextlib
import fcntl
import os

from mig import escaping
from mig.channels.base import reopen
from mig.kernel import pidfd, procfs

_MAX_BYTES = 1000
"""What fits into the buffer of ``mig/mosrun_start.c``."""


def message(pid: int, node: str, reason: str) -> bytes:
    """Return the line to print."""
    return escaping.shown(f"mosrun: process {pid} could not start on {node}, and runs here: {reason}").encode()[:_MAX_BYTES] + b"\n"


def open_terminal(pid: int) -> int:
    """Return a non-blocking descriptor of a process's standard error, or -1 unless it is in that terminal's foreground. Blocking."""
    with contextlib.suppress(OSError), pidfd.borrowed(pid, 2) as fd:  # it has exited, or has closed that
        st, may_write = procfs.stat(pid), fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE in (os.O_WRONLY, os.O_RDWR)
        if st.tpgid == st.pgid and may_write and os.fstat(fd).st_rdev == st.tty_nr and os.isatty(fd):
            return reopen(fd, os.O_WRONLY)
    return -1
