"""Write warnings to the standard error of a user's process, without ever waiting for its reader.

In a regular file they are appended. A deputy's file position is that of its guest's first move, and the guest has written on from there.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import select
import stat
from collections.abc import Iterable

from mig.escaping import shown
from mig.kernel import pidfd, procfs
from mig.kernel.fullio import append_all, write_all

log = logging.getLogger(__name__)


def warn(pid: int, what: str, lines: Iterable[str], *, fd: int = 2, into_files: bool = True, appends: bool = True) -> list[str]:
    """Write ``lines``, each prefixed with the job's name ``what``, to the descriptor ``fd`` of the process ``pid``.

    Return those that are left because it is closed or full, or we are out of descriptors. ``into_files`` must be false while a checkpoint
    remains: the undo would take our write to a regular file for another program's. ``appends`` may be false if the descriptor has the job's
    present file position.
    """
    if not (left := list(lines)):
        return []
    try:
        with pidfd.borrowed(pid, fd) as ours:
            return _write(ours, what, left, appends=appends) if into_files or not stat.S_ISREG(os.fstat(ours).st_mode) else []
    except OSError as e:  # the events carry the same text
        log.info("nothing can be printed on the standard error of %s: %s", what, e)
        return left if e.errno in (errno.EBADF, errno.EMFILE) else []


def warn_parent(parent: int, uid: int, start: int, what: str, lines: list[str], *, into_files: bool) -> list[str]:
    """Write ``lines`` to the standard error of ``parent``, or of its nearest ancestor that can take them. Return those that are left.

    Only processes of the user ``uid`` count that were running at the job's ``start``, in clock ticks; a younger one has reused the PID.
    """
    with contextlib.suppress(ProcessLookupError):
        while lines and parent > 1 and (its := procfs.stat(parent)).start <= start and set(procfs.status(parent).uids) == {uid}:
            try:
                with pidfd.borrowed(parent, 2) as ours:
                    # A program that has closed its standard error may have a data file or a connection under that number.
                    theirs = procfs.descriptor(parent, 2)
                    is_output = os.isatty(ours) or (theirs.flags & os.O_ACCMODE == os.O_WRONLY and not theirs.cloexec)
                    is_users = os.stat(f"/proc/{parent}/fd").st_uid == uid  # else it is not dumpable, and its files are not the user's
                    if is_output and is_users and (into_files or not stat.S_ISREG(os.fstat(ours).st_mode)):
                        lines = _write(ours, what, lines)
            except OSError as e:
                log.info("nothing can be printed on the standard error of process %d: %s", parent, e)
            parent = its.ppid
    return lines


def file_path(pid: int) -> bytes | None:
    """Return the path of the standard error of the process ``pid``, if that is a regular file."""
    try:
        return os.readlink(link) if os.path.isfile(link := b"/proc/%d/fd/2" % pid) else None
    except OSError:  # it has just exited
        return None


def warn_through_writer(pids: Iterable[int], path: str, what: str, lines: list[str]) -> bool:
    """Write ``lines`` through a descriptor of ``pids`` that is at the end of the file ``path``. Return False if there is none."""
    for pid, targets in procfs.targets(pids).items():
        for fd in (fd for fd, target in targets.items() if target == path):
            try:
                with pidfd.borrowed(pid, fd) as ours:
                    if os.fstat(ours).st_size <= os.lseek(ours, 0, os.SEEK_CUR):  # in this order, because it may be writing
                        return not _write(ours, what, lines, appends=False)
            except OSError as e:  # EBADF: it only reads
                log.info("nothing can be printed through descriptor %d of process %d: %s", fd, pid, e)
    return False


def _write(fd: int, what: str, lines: list[str], *, appends: bool = True) -> list[str]:
    """Write the lines for which there is room, and return the others."""
    write, writable = append_all if appends and stat.S_ISREG(os.fstat(fd).st_mode) else write_all, select.poll()
    writable.register(fd, select.POLLOUT)
    for i, line in enumerate(lines):
        if not writable.poll(0):
            return lines[i:]
        write(fd, format_line(what, line))
    return []


def format_line(what: str, text: str) -> bytes:
    """Return the line that warns the user of the job ``what``. It fits in one atomic write to a pipe."""
    return shown(f"mosrun: {what}: {text}").encode()[: select.PIPE_BUF - 1] + b"\n"
