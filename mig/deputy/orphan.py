"""Kill orphaned deputies: those whose home agent was killed, which also ends their guest."""

from __future__ import annotations

import os
import signal

from mig import paths
from mig.kernel import pidfd, portable
from mig.model import ProcessId


def is_deputy(pid: int) -> bool:
    """Return whether the process runs the deputy binary, including one that an upgrade has since replaced."""
    try:
        program = os.readlink(f"/proc/{pid}/exe").removesuffix(" (deleted)")
    except OSError:
        return False
    return program == os.path.realpath(paths.libexec() / "deputy")


def end(pid: int, start: int) -> bool:
    """Send SIGKILL to the deputy ``pid`` with start time ``start`` (in ticks). Return False if there is no such deputy.

    An orphaned deputy does not exit by itself: omdiscd first reports the loss, or another agent takes over its link.
    """
    who = ProcessId(pid, start, pidfd.boot_id())
    try:
        fd = pidfd.open_process(who)
    except ProcessLookupError:
        return False
    try:
        if not is_deputy(pid):
            return False
        portable.pidfd_send_signal(fd, signal.SIGKILL)
    except ProcessLookupError:
        return False
    finally:
        os.close(fd)
    return True
