"""Follow a restart of home's system logger on behalf of a guest.

When a datagram is refused, syslog(3) connects again and repeats it, or else drops it without an error. A guest's send has succeeded by
then, so home does the same in its place.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from contextlib import ExitStack

from mig.channels.logs import JOURNALS_SYSLOG, SYSLOG
from mig.kernel import procfs, syscalls

log = logging.getLogger(__name__)


def is_logger(name: str, kind: int) -> bool:
    """Return whether a socket with this address and type is the one that syslog(3) uses."""
    return kind == socket.SOCK_DGRAM and name in (SYSLOG, JOURNALS_SYSLOG, os.path.realpath(SYSLOG))  # the link may be gone


def reconnect(s: socket.socket, pid: int) -> bool:
    """Connect ``s`` to the present logger, with the root directory and the rights of process ``pid``.

    Return False if that process would find none either. Raises ``OSError`` for other failures.
    """
    status = procfs.status(pid)
    with ExitStack() as stack:
        stack.callback(os.close, root := os.open(f"/proc/{pid}/root", os.O_PATH | os.O_CLOEXEC))
        stack.enter_context(syscalls.with_file_ids((status.uids[3], status.gids[3], status.groups)))
        try:
            stack.callback(os.close, file := syscalls.open_in_root(root, SYSLOG, os.O_PATH | os.O_CLOEXEC))
            s.connect(f"/proc/self/fd/{file}")
        except OSError as e:
            if e.errno not in (errno.ENOENT, errno.ECONNREFUSED, errno.EACCES):
                raise
            log.info("no system logger takes the guest's message: %s", e)
            return False
    return True
